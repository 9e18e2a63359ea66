//! Which requests count as a retry of an earlier one.

use handstamp::{BoxError, Reply, Request, Scope, idempotent, respond};
use sqlx::AssertSqlSafe;

use super::handlers::record;
use super::requests::repeated;
use super::{Connection, effects, in_dialect, new_database};

const JSON: &str = "application/json";
const FORM: &str = "application/x-www-form-urlencoded";

#[idempotent(consumer = "uploads", key = idempotency_key, volatile = ["/sent_at"])]
async fn upload(conn: &mut Connection) -> Result<Reply, BoxError> {
    record("upload", conn).await?;
    Ok(Reply::new(201))
}

fn to(target: &str) -> Request {
    Request::new(Scope::new("ann"), "POST", target)
}

fn body(content_type: &str, body: &str) -> Request {
    to("/").header("Content-Type", content_type).body(body.to_owned())
}

fn multipart(boundary: &str, parts: &[(&str, &str)]) -> Request {
    let parts = parts.iter().map(|(name, value)| {
        format!("--{boundary}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    });
    let text = parts.chain([format!("--{boundary}--\r\n")]).collect::<String>();
    body(&format!("multipart/form-data; boundary=\"{boundary}\""), &text)
}

fn scoped(header: &str, value: &str) -> Request {
    Request::new(Scope::new("ann").header(header, value), "POST", "/")
}

/// Sends each pair under one key, and returns the replies to the second ones.
async fn second_replies(pairs: Vec<(Request, Request)>) -> Vec<(String, Reply)> {
    let (database, mut replies) = (new_database().await, Vec::new());
    for (key, (first, second)) in pairs.into_iter().enumerate() {
        let send = |request: Request| {
            respond::<upload>(&database.pool, request.header("Idempotency-Key", key.to_string()))
        };
        assert_eq!(send(first).await.status, 201);
        replies.push((format!("{second:?}"), send(second).await));
    }
    assert_eq!(effects(&database).await.len(), replies.len());
    replies
}

#[tokio::test]
async fn another_spelling_or_route_gets_the_stored_reply() {
    let pairs = vec![
        (to("/plans/7").param("id", "7"), to("/plans/7").param("plan", "7")),
        (to("/plans/a%20b").param("id", "a b"), to("/plans/a%20b")),
        (to("/plans/%7Ea?x=1&y=a+b"), to("/plans/~a?y=a%20b&x=1")),
        (
            to("/7").param("id", "7").body(r#"{"sent_at":1}"#),
            to("/7").param("plan", "7").body(r#"{"sent_at":2}"#),
        ),
        (scoped("tenant", "a").body("1250"), scoped("tenant", "a").body("1250\n")),
        (to("/").body("1250"), to("/").body("1250\n")),
        (body(FORM, "1250"), body(FORM, "1250\n")),
        (body(JSON, r#""é""#), body("Application/JSON; charset=utf-8", r#" "\u00e9""#)),
        (body(FORM, "a=1&b=x+y"), body(FORM, "b=x%20y&a=1")),
        (multipart("one", &[("a", "1"), ("b", "--two")]), multipart("three", &[("b", "--two"), ("a", "1")])),
    ];
    for (request, reply) in second_replies(pairs).await {
        assert_eq!(reply, repeated(Reply::new(201)), "{request}");
    }
}

#[tokio::test]
async fn other_content_is_told_that_the_key_was_applied() {
    let pairs = vec![
        (to("/plans/{id}").param("id", "7"), to("/plans/{id}").param("id", "8")),
        (to("/a%2Fb"), to("/a/b")),
        (to("/?a=1&a=2"), to("/?a=2&a=1")),
        (to("/?a=1%26b%3D2"), to("/?a=1&b=2")),
        (scoped("tenant", "a"), scoped("tenant", "b")),
        (scoped("x-dry-run", "true"), scoped("x-force", "true")),
        (body("text/plain", "1.1"), body("text/plain", "1.10")),
        (body(JSON, "1250"), body(JSON, r#""1250""#)),
        (body(FORM, "a=%FE"), body(FORM, "a=%FF")),
        (body(FORM, "a=1%2B1"), body(FORM, "a=1+1")),
        (multipart("one", &[("a", "1"), ("a", "2")]), multipart("two", &[("a", "2"), ("a", "1")])),
        (multipart("one", &[("a", "x\r\n--one1")]), multipart("one", &[("a", "x\r\n--one2")])),
    ];
    for (request, reply) in second_replies(pairs).await {
        let text = String::from_utf8_lossy(&reply.body);
        assert!(
            reply.status == 422 && text.contains("an earlier request with this key was applied"),
            "{request}: {text}"
        );
    }
}

/// Stored replies keep these hashes, so a change would turn retries into 422s.
#[tokio::test]
async fn a_stored_identity_still_matches() {
    let database = new_database().await;
    let request = |name| {
        to("/plans/7?b=2&a=1")
            .param(name, "7")
            .header("Idempotency-Key", "a")
            .header("Content-Type", FORM)
            .body("c=3")
    };
    assert_eq!(respond::<upload>(&database.pool, request("id")).await.status, 201);
    let stored = r#"'{"status":202,"headers":[],"body":{"text":""},"request":[-1978358485510336977]}'"#;
    let update = in_dialect("UPDATE {results} SET result = ", "") + stored;
    sqlx::query(AssertSqlSafe(update)).execute(&database.pool).await.unwrap();
    assert_eq!(respond::<upload>(&database.pool, request("plan")).await, repeated(Reply::new(202)));
}

#[tokio::test]
async fn a_reply_without_the_scopes_names_still_matches() {
    let database = new_database().await;
    let request = |name| scoped(name, "a").header("Idempotency-Key", "a");
    assert_eq!(respond::<upload>(&database.pool, request("tenant")).await.status, 201);
    let update = in_dialect("UPDATE {results} SET result = replace(result, 'scope', 'unknown')", "");
    sqlx::query(AssertSqlSafe(update)).execute(&database.pool).await.unwrap();
    assert_eq!(respond::<upload>(&database.pool, request("tenant-id")).await, repeated(Reply::new(201)));
}
