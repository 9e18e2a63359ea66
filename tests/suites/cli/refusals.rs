use handstamp_tests::TestDatabase;

use crate::runner::{CONSUMER, CliRunner, migrated, register};

#[tokio::test]
async fn an_unreachable_database_is_named_and_says_what_to_check() {
    let run = CliRunner::on("postgres://nobody:secret@127.0.0.1:1/none").run(["dlq", "list"]).await;
    let text = run.refused();
    assert!(text.contains("PostgreSQL at 127.0.0.1:1") && text.contains("check --database"), "{text}");
    assert!(!text.contains("secret"), "{text}");
}

#[tokio::test]
async fn missing_tables_suggest_migrate() {
    let database = TestDatabase::new().await;
    let cli = CliRunner::on(&database.url());
    let run = cli.run(["progress", "list"]).await;
    cli.paste(run.refused(), "handstamp migrate", "").await.done();
    cli.run(["progress", "list"]).await.done();
}

#[tokio::test]
async fn an_unknown_consumer_is_refused_with_the_known_ones() {
    let database = migrated().await;
    register(database.pool(), "position", "group", "topic").await.expect("it can be registered");
    let cli = CliRunner::on(&database.url()).and_kafka();
    for run in [
        cli.run(["dlq", "list", "nobody"]).await,
        cli.run(["progress", "list", "nobody"]).await,
        cli.run(["progress", "adopt", "nobody", "--topic", "topic"]).await,
        cli.run(["consumers", "release", "nobody"]).await,
    ] {
        let text = run.refused();
        assert!(text.contains("no consumer `nobody`") && text.contains(CONSUMER), "{text}");
    }
}

#[tokio::test]
async fn usage_errors_exit_with_code_2() {
    for (cli, arguments) in [
        (CliRunner::bare(), ["dlq", "list"]),
        (CliRunner::on("mysql://somewhere/else"), ["dlq", "list"]),
        (CliRunner::bare(), ["dlq", "burn"]),
    ] {
        let run = cli.run(arguments).await;
        assert_eq!(run.code, 2, "{run:?}");
    }
}
