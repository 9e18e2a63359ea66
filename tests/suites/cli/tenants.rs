//! An operator sees which tenants wait, and lists and cancels one tenant's work.

use std::time::Duration;

use handstamp::testing::register;
use handstamp::{BoxError, Inbox, Job, Outbox, Timer, idempotent};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::waiting::transitions::mark_dead;
use handstamp_tests::passable;
use serde_json::json;

use crate::both_databases::{Fixture, on_both};
use crate::console_server::ConsoleServer;
use crate::jobs_page::{assert_has, listed};

on_both! {
    #[idempotent(consumer = "charges", key = job_id, tenant = header("tenant"))]
    async fn charge(_: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    #[idempotent(consumer = "mails", key = job_id)]
    async fn mail(_: &mut Inbox<Db>) -> Result<(), BoxError> {
        tokio::task::yield_now().await;
        Ok(())
    }

    #[tokio::test]
    async fn only_the_named_tenants_work_is_listed_and_cancelled() {
        let (fixture, outbox) = (Fixture::<Db>::new().await, Outbox::without_relay());
        let (cli, pool) = (&fixture.cli, &fixture.pool);
        register::<charge>(pool).await.unwrap();
        register::<mail>(pool).await.unwrap();
        assert_has(cli.run(["tenants"]).await.done(), "no tenant has unfinished work");
        for (consumer, tenant) in [("charges", "<b>"), ("charges", "<b>"), ("charges", "<b>2"), ("mails", "<b>")] {
            let job = Job::untyped(consumer, &()).tenant(tenant);
            let mut transaction = pool.begin().await.unwrap();
            outbox.submit(&mut transaction, job.clone()).await.unwrap();
            outbox.schedule(&mut transaction, Timer::after(Duration::from_hours(1), job)).await.unwrap();
            transaction.commit().await.unwrap();
        }
        mark_dead(pool, passable(2), Reason::Rejected, "declined", 1, None).await.unwrap();
        let tenants = cli.json(["tenants", "charges", "--json"]).await;
        let counts = |index: usize| ["tenant", "waiting", "parked"].map(|name| tenants[index][name].clone());
        assert_eq!([counts(0), counts(1)], [[json!("<b>"), json!(1), json!(1)], [json!("<b>2"), json!(1), json!(0)]]);

        let console = ConsoleServer::start(&fixture.url, &[]).await;
        assert_has(&console.get("/tenants").await, "<td>&lt;b&gt;2</td>");
        assert_eq!(listed(&console.get("/jobs?tenant=%3Cb%3E").await).len(), 6);
        assert_has(&console.get("/jobs/cancel?tenant=%3Cb%3E2").await, "Cancel 2 jobs?");
        assert_has(&console.get("/letters?tenant=%3Cb%3E2").await, "0 found");
        console.stop().await;

        assert_has(cli.run(["jobs", "list", "--tenant=<b>"]).await.done(), "3 jobs in total");
        assert_eq!(cli.json(["dlq", "list", "--tenant=<b>", "--json"]).await[0]["id"], 2);
        assert_eq!(cli.json(["timers", "cancel", "--tenant=<b>", "--yes", "--json"]).await["count"], 3);
        assert_eq!(cli.json(["jobs", "cancel", "--consumer=charges", "--tenant=<b>", "--yes", "--json"]).await["jobs"], json!([1]));
        cli.run(["dlq", "drop", "charges", "--tenant=<b>2", "--yes"]).await.done();
        assert_eq!(cli.json(["dlq", "list", "--json"]).await[0]["id"], 2);
        cli.run(["dlq", "drop", "charges", "--tenant=<b>", "--yes"]).await.done();
        assert_eq!(cli.json(["dlq", "erase", "charges", "--tenant=<b>", "--yes", "--json"]).await["letters"], json!([1, 2]));
        assert_eq!(cli.json(["dlq", "list", "--tenant=<b>", "--all", "--json"]).await, json!([]));
        assert_eq!(cli.json(["tenants", "--json"]).await.as_array().map(Vec::len), Some(1));
        assert_eq!(cli.json(["timers", "list", "--json"]).await.as_array().map(Vec::len), Some(1));
    }
}
