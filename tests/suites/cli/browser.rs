//! The web console in headless Chromium, driven through `WebDriver`. `tests/scripts/browser` installs it and runs this.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use handstamp::{Job, Outbox, Record, Timer};
use handstamp_inbox::failure::Reason;
use handstamp_inbox::waiting::transitions::mark_dead;
use handstamp_tests::passable;
use handstamp_tests::{ChildProcess, Signal, eventually};
use serde_json::{Value, json};
use sqlx::PgPool;
use tokio::process::Command;

use crate::console::populated;
use crate::console_server::{ConsoleServer, request};
use crate::role::execute;
use crate::runner::CONSUMER;

/// A phone's width in CSS pixels.
const PHONE: u32 = 360;
const DESKTOP: u32 = 1280;

struct Browser {
    process: ChildProcess,
    address: String,
    session: String,
}

impl Browser {
    async fn start() -> Self {
        let mut command = Command::new("chromedriver");
        command.args(["--port=0"]);
        let process = ChildProcess::spawn(command);
        eventually(Duration::from_secs(30), async || {
            anyhow::ensure!(port(&process.output()).is_some(), "output: {}", process.output());
            Ok(())
        })
        .await;
        let address = format!("127.0.0.1:{}", port(&process.output()).expect("it was there"));
        let mut browser = Self { process, address, session: String::new() };
        let arguments = ["--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu"];
        let phone =
            json!({ "deviceMetrics": { "width": PHONE, "height": 740, "pixelRatio": 2, "touch": false } });
        let wanted = json!({ "capabilities": { "alwaysMatch": {
            // Drivers turn the back/forward cache off unless told otherwise.
            "goog:chromeOptions": { "args": arguments, "excludeSwitches": ["disable-back-forward-cache"], "mobileEmulation": phone },
            "goog:loggingPrefs": { "browser": "ALL" },
        }}});
        let made = browser.command("POST /session", &wanted).await;
        browser.session = format!("/session/{}", made["sessionId"].as_str().expect("a session"));
        browser
    }

    async fn command(&self, line: &str, body: &Value) -> Value {
        let answer =
            request(&self.address, line, "Content-Type: application/json\r\n", &body.to_string()).await;
        let (_, document) = answer.split_once("\r\n\r\n").expect("headers end");
        let mut answered: Value =
            serde_json::from_str(document).unwrap_or_else(|error| panic!("{error}: {answer}"));
        assert!(answered["value"]["error"].is_null(), "{line}: {answered}");
        answered["value"].take()
    }

    async fn post(&self, command: &str, body: Value) -> Value {
        self.command(&format!("POST {}/{command}", self.session), &body).await
    }

    async fn open(&self, url: &str) {
        self.post("url", json!({ "url": url })).await;
    }

    async fn run(&self, script: &str) -> Value {
        self.post("execute/sync", json!({ "script": script, "args": [] })).await
    }

    async fn press(&self, key: char) {
        let actions = ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": actions });
        self.post("actions", json!({ "actions": [keyboard] })).await;
    }

    /// Returns the background colour under the `dark` or `light` scheme.
    async fn background(&self, scheme: &str) -> Value {
        let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
        let emulate = json!({ "cmd": "Emulation.setEmulatedMedia", "params": { "features": features } });
        self.post("goog/cdp/execute", emulate).await;
        self.run("return getComputedStyle(document.body).backgroundColor").await
    }

    async fn resize(&self, width: u32) {
        let size = json!({ "width": width, "height": 1000, "deviceScaleFactor": 1, "mobile": true });
        self.post("goog/cdp/execute", json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": size }))
            .await;
    }

    /// Saves screenshots for a phone and a desktop if `SCREENSHOTS` names a folder.
    async fn screenshot(&self, name: &str) {
        let Some(folder) = std::env::var_os("SCREENSHOTS") else { return };
        for width in [390, DESKTOP] {
            self.resize(width).await;
            let picture = self.command(&format!("GET {}/screenshot", self.session), &json!({})).await;
            let picture = BASE64_STANDARD.decode(picture.as_str().expect("base64")).expect("base64");
            let file = std::path::Path::new(&folder).join(format!("{name}-{width}.png"));
            std::fs::write(file, picture).expect("the folder can be written to");
        }
        self.resize(PHONE).await;
    }

    /// Checks the current page on a desktop and a phone, and saves its screenshots.
    async fn check_page(&self, name: &str) {
        for width in [DESKTOP, PHONE] {
            self.resize(width).await;
            assert_eq!(
                self.run("return document.documentElement.scrollWidth").await,
                width,
                "{name} is wider than the screen"
            );
            let clipped = "return [...document.querySelectorAll('.stacked td')].some(it => it.getBoundingClientRect().right > innerWidth)";
            assert_eq!(self.run(clipped).await, false, "{name} has cells outside {width} pixels");
        }
        let unnamed = "return [...document.querySelectorAll('input:not([type=hidden]), select')].filter(it => !it.labels.length).length";
        assert_eq!(self.run(unnamed).await, 0, "{name} has fields without a label");
        let (dark, light) = (self.background("dark").await, self.background("light").await);
        assert_ne!(dark, light, "{name} is the same in the dark");
        self.screenshot(name).await;
    }

    async fn click(&self, selector: &str, expected: &str) {
        self.run(&format!("document.querySelector('{selector}').click()")).await;
        self.wait_for(expected).await;
    }

    /// Clicks twice in one place with the mouse, `gap` milliseconds apart.
    async fn double_click(&self, selector: &str, gap: u32, expected: &str) {
        let find = format!(
            "const it = document.querySelector('{selector}'); it.scrollIntoView(); const box = it.getBoundingClientRect();
             return getComputedStyle(it).pointerEvents != 'none' && [box.x + box.width / 2, box.y + box.height / 2].map(Math.round)"
        );
        let place = eventually(Duration::from_secs(30), async || {
            let place = self.run(&find).await;
            anyhow::ensure!(place.is_array(), "the button is not armed");
            Ok(place)
        })
        .await;
        for pause in [gap, 0] {
            for kind in ["mousePressed", "mouseReleased"] {
                let event =
                    json!({ "type": kind, "x": place[0], "y": place[1], "button": "left", "clickCount": 1 });
                self.post("goog/cdp/execute", json!({ "cmd": "Input.dispatchMouseEvent", "params": event }))
                    .await;
            }
            tokio::time::sleep(Duration::from_millis(pause.into())).await;
        }
        self.wait_for(expected).await;
    }

    /// Fills in a field and submits its form.
    async fn submit(&self, field: &str, value: &str, expected: &str) {
        let script = format!(
            "const it = document.querySelector('[name={field}]'); it.value = '{value}'; it.form.submit()"
        );
        self.run(&script).await;
        self.wait_for(expected).await;
    }

    async fn wait_for(&self, expected: &str) {
        eventually(Duration::from_secs(30), async || {
            let text = self
                .run("return document.readyState == 'complete' && document.body.innerText")
                .await
                .to_string();
            anyhow::ensure!(text.contains(expected), "no `{expected}` in: {text}");
            Ok(())
        })
        .await;
    }

    async fn close(mut self) {
        self.command(&format!("DELETE {}", self.session), &json!({})).await;
        self.process.signal(Signal::Terminate);
        self.process.wait(Duration::from_secs(10)).await;
    }
}

fn port(printed: &str) -> Option<u16> {
    let (_, rest) = printed.split_once("successfully on port ")?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Adds a waiting, a running, a retrying and a parked job with the ids 5 to 8, and two timers, of which one is overdue.
async fn add_jobs_and_timers(pool: &PgPool) -> anyhow::Result<()> {
    let (outbox, mut transaction) = (Outbox::without_relay(), pool.begin().await?);
    for order in 0..4 {
        outbox.submit(&mut transaction, Job::untyped(CONSUMER, &json!({ "order": order }))).await?;
    }
    for timer in [
        Timer::after(Duration::from_mins(30), Job::untyped(CONSUMER, &17)).name("expire-order-17"),
        Timer::after(Duration::from_mins(1), Record::to("reminders").key("a")),
    ] {
        outbox.schedule(&mut transaction, timer).await?;
    }
    transaction.commit().await?;
    for statement in [
        "UPDATE handstamp.timers SET due_ms = due_ms - 300000, id = coalesce(name, id)",
        "UPDATE handstamp.dead_letters SET taken = 7 - id, replay_at = now() + interval '5 min' WHERE id IN (6, 7)",
        "UPDATE handstamp.dead_letters SET attempts = 2, error = 'charging the card: connection refused' WHERE id = 7",
    ] {
        execute(pool, statement).await;
    }
    let retry = Some(Duration::from_secs(40));
    let error = "`UPDATE accounts SET balance = balance - $1, updated = now() WHERE id = $2` failed: column \"updated\" of relation \
                 \"accounts\" does not exist (SQLSTATE 42703) (`failed` after a call that may have taken effect)";
    mark_dead(pool, passable(8), Reason::Failed, error, 5, retry).await?;
    Ok(())
}

/// Searches, pages and cancels a campaign, and confirms an early run and a replay.
async fn manage_jobs(browser: &Browser, root: &str, pool: &PgPool) -> anyhow::Result<()> {
    let payload = json!({ "email": "ada@example.com", "token": "0123456789".repeat(20) });
    let jobs =
        (0..30).map(|index| Job::untyped(CONSUMER, &payload).id(format!("mail-{index}")).key("spring"));
    Outbox::without_relay().submit_all(&mut *pool.acquire().await?, jobs).await?;
    browser.open(&format!("{root}/jobs")).await;
    browser.check_page("jobs-first-page").await;
    browser.wait_for("does not exist (SQLSTATE 42703)").await;
    let first_job =
        browser.run("return document.querySelector('.jobs tbody tr').getBoundingClientRect()").await;
    let is_below = |side: &str, pixels: f64| first_job[side].as_f64().is_some_and(|value| value < pixels);
    assert!(is_below("top", 420.0) && is_below("height", 130.0), "a phone shows too few jobs: {first_job}");
    browser.submit("key", "spring", "Cancel 30 jobs").await;
    browser.click("[rel=next]", "First page").await;
    browser.check_page("jobs-last-page").await;
    browser.click("a.button.error", "Cancel 30 jobs?").await;
    browser.check_page("jobs-cancel").await;
    browser.click("button.error", "30 jobs cancelled").await;

    browser.open(&format!("{root}/timers/expire-order-17")).await;
    browser.click("a.button", "Run expire-order-17 now?").await;
    browser.check_page("timer-run").await;
    browser.click("button.primary", "The timer runs now").await;

    execute(pool, "UPDATE handstamp.dead_letters SET replay_at = NULL, failure_job = 'refund' WHERE id = 8")
        .await;
    browser.open(&format!("{root}/jobs")).await;
    browser.click(".states a:last-child", "1 job").await;
    browser.click(".jobs a", "Despite its failure job").await;
    browser.check_page("job-failed").await;
    let is_valid = browser.run("return document.querySelector('button.primary').form.checkValidity()").await;
    assert_eq!(is_valid, false, "the replay needs no confirmation");
    browser.run("document.querySelector('[name=despite_failure_job]').click()").await;
    browser.click("button.primary", "is queued for replay").await;
    browser.click("main a", "retrying").await;
    Ok(())
}

#[tokio::test]
#[ignore = "needs chromedriver: tests/scripts/browser"]
async fn the_console_fits_a_phone_works_by_keyboard_and_has_both_colour_schemes() {
    let database = populated().await;
    add_jobs_and_timers(database.pool()).await.unwrap();
    let (page, browser) =
        (ConsoleServer::start(&database.url(), &["--token", "sesame"]).await, Browser::start().await);
    let root = format!("http://{}", page.address);
    // Signing in keeps the search.
    browser.open(&format!("{root}/letters?reason=rejected")).await;
    browser.check_page("sign-in").await;
    browser.submit("token", "sesame", "3 found").await;
    // Chromium has logged that page's status.
    browser.post("se/log", json!({ "type": "browser" })).await;
    for (name, path) in [
        ("overview", "/"),
        ("letters", "/letters"),
        ("letter", "/letters/1"),
        ("jobs", "/jobs"),
        ("job", "/jobs/7"),
        ("timers", "/timers"),
        ("timer", "/timers/expire-order-17"),
        ("outbox", "/outbox"),
        ("keys", "/keys?key=b"),
        ("held", "/held"),
        ("find", "/find?key=%3Cb%3Ek"),
        ("question", "/letters/1/drop"),
    ] {
        browser.open(&format!("{root}{path}")).await;
        browser.check_page(name).await;
    }

    // From the top of the overview to the dead letters, with the keyboard alone.
    browser.open(&root).await;
    for _ in 0..2 {
        browser.press('\u{E004}').await;
    }
    let outline = browser.run("return getComputedStyle(document.activeElement).outlineStyle").await;
    assert_eq!(outline, "solid", "the focus is invisible");
    browser.press('\u{E007}').await;
    eventually(Duration::from_secs(10), async || {
        let path = browser.run("return location.pathname").await;
        anyhow::ensure!(path == "/letters", "{path}");
        Ok(())
    })
    .await;

    // The bulk replay covers only the results of the search.
    execute(database.pool(), "UPDATE handstamp.dead_letters SET reason = 'failed' WHERE reason = 'rejected'")
        .await;
    browser.open(&format!("{root}/letters?reason=failed")).await;
    browser.wait_for("Replay all 4").await;
    browser.check_page("letters-failed").await;
    browser.click("button.error", "Drop 4 dead letters?").await;
    browser.check_page("letters-drop").await;
    browser.open(&format!("{root}/letters?reason=failed")).await;
    browser.click("[name=ids]", "4 dead letters queued").await;

    manage_jobs(&browser, &root, database.pool()).await.unwrap();

    let complaints = browser.post("se/log", json!({ "type": "browser" })).await;
    // Chromium's suggestions are not errors.
    let complaints: Vec<_> =
        complaints.as_array().into_iter().flatten().filter(|line| line["level"] != "DEBUG").collect();
    assert!(complaints.is_empty(), "{complaints:?}");
    browser.close().await;
    page.stop().await;
}

#[tokio::test]
#[ignore = "needs chromedriver: tests/scripts/browser"]
async fn a_double_click_is_one_action_and_a_reload_is_none() {
    for gap in [0, 150, 400] {
        let database = populated().await;
        add_jobs_and_timers(database.pool()).await.unwrap();
        let (page, browser) =
            (ConsoleServer::start(&database.url(), &["--token", "sesame"]).await, Browser::start().await);
        let root = format!("http://{}", page.address);
        browser.resize(DESKTOP).await;
        browser.open(&format!("{root}/?token=sesame")).await;
        for (path, button, result) in [
            ("/timers/expire-order-17/cancel", "button.error", "Timer cancelled"),
            ("/letters/1/drop", "button.error", "Dead letter 1 is dropped"),
            ("/jobs/5/cancel", "button.error", "The job is cancelled"),
            ("/", "[name=consumer]", "is paused"),
        ] {
            browser.open(&format!("{root}{path}")).await;
            browser.double_click(button, gap, result).await;
            browser.post("refresh", json!({})).await;
            browser.wait_for(result).await;
        }
        // A control ignores the mouse at first, in case it appears under a click that was meant for the previous page.
        browser.open(&format!("{root}/letters/1/erase")).await;
        let rewind =
            "const it = document.querySelector('button.error'); it.style.animation = 'none'; it.offsetWidth;
                      it.style.animation = ''; return getComputedStyle(it).pointerEvents";
        assert_eq!(browser.run(rewind).await, "none");

        let counts = "SELECT (SELECT count(*) FROM handstamp.timers), (SELECT count(*) FROM handstamp.audit),
                             (SELECT count(*) FROM handstamp.dead_letters WHERE erased_at IS NOT NULL)";
        let counts: (i64, i64, i64) = sqlx::query_as(counts).fetch_one(database.pool()).await.unwrap();
        assert_eq!(counts, (1, 4, 0), "{gap} ms");
        browser.close().await;
        page.stop().await;
    }
}

#[tokio::test]
#[ignore = "needs chromedriver: tests/scripts/browser"]
async fn a_button_works_again_after_the_back_button() {
    let database = populated().await;
    let (page, browser) =
        (ConsoleServer::start(&database.url(), &["--token", "sesame"]).await, Browser::start().await);
    browser.open(&format!("http://{}/?token=sesame", page.address)).await;
    browser.open(&format!("http://{}/letters/1", page.address)).await;
    browser.run("window.isRestored = true").await;
    for _ in 0..2 {
        browser.click("button.primary", "is queued for replay").await;
        let fail =
            sqlx::query("UPDATE handstamp.dead_letters SET replay_at = NULL WHERE replay_at IS NOT NULL");
        assert_eq!(fail.execute(database.pool()).await.unwrap().rows_affected(), 1);
        tokio::time::sleep(Duration::from_secs(1)).await;
        browser.post("back", json!({})).await;
        browser.wait_for("Drop").await;
        assert_eq!(browser.run("return window.isRestored").await, true, "the page was not in the cache");
    }
    browser.close().await;
    page.stop().await;
}
