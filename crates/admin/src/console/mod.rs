//! The web console: server-rendered pages without scripts.

mod access;
mod actions;
mod alerts;
mod bulk_actions;
mod chart;
mod consumer_card;
mod contents;
mod context;
mod find;
mod format;
mod grouping;
mod held;
mod job_cancellation;
mod job_query;
mod job_table;
mod jobs;
mod keys;
#[cfg_attr(not(feature = "kafka"), expect(dead_code, reason = "only `lag_age` uses the waiting partitions"))]
mod lag;
#[cfg(feature = "kafka")]
mod lag_age;
mod lag_sampler;
mod layout;
mod letter;
mod letters;
mod outbox;
mod overview;
mod questions;
mod snapshot;
mod submission;
mod tenants;
mod timers;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::middleware::{self, Next};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Router, serve};
use clap::Args;
use sqlx::Pool;
use tokio::net::TcpListener;
use uuid::Uuid;

use self::access::Token;
use self::context::ConsoleContext;
use self::layout::Page;
use super::brokers::Brokers;
use super::error::CliError;
use super::{database, output};
use handstamp_inbox::api::Store;
use handstamp_inbox::db::audit;
use handstamp_ops::signal::termination_signal;

/// Serve a web console with consumer status, lag, dead letters, jobs, timers and the outbox
#[derive(Debug, Args)]
pub(super) struct Console {
    /// Address to listen on
    #[arg(long, default_value = "127.0.0.1:8070", value_name = "HOST:PORT")]
    listen: SocketAddr,
    /// Token that every page requires. Without it the console generates one, and prints a link that contains it
    #[arg(long, env = "HANDSTAMP_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    brokers: Brokers,
}

impl database::Command for Console {
    async fn run<DB: Store>(self, pool: &Pool<DB>) -> Result<(), CliError> {
        crate::logs::install();
        let Self { listen, token, brokers } = self;
        let listener = TcpListener::bind(listen).await;
        let listener = listener.map_err(|error| {
            CliError::failed(format!("cannot listen on {listen}: {error}; choose another with --listen"))
        })?;
        let address = listener.local_addr().unwrap_or(listen);
        let (token, query) = if let Some(token) = token.filter(|token| !token.trim().is_empty()) {
            (token, String::new())
        } else {
            let token = Uuid::new_v4().simple();
            (token.to_string(), format!("?token={token}"))
        };
        let (pool, kafka) = (pool.clone(), brokers.kafka()?);
        let is_read_only = audit::is_read_only(&pool).await;
        let context = Arc::new(ConsoleContext::new(pool, kafka, Token::new(&token), is_read_only));
        let sampler = lag_sampler::sample(Arc::clone(&context));
        #[cfg(feature = "kafka")]
        let sampler = futures_util::future::join(sampler, lag_age::sample(Arc::clone(&context)));
        let sampler = tokio::spawn(sampler);
        output::text(format_args!("open http://{address}/{query} and press Ctrl-C to stop"))?;
        let stopped = async {
            // Without a handler, the signal terminates the process.
            if termination_signal().await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let served = serve(listener, router(context, address)).with_graceful_shutdown(stopped).await;
        sampler.abort();
        served.map_err(|error| CliError::failed(format!("the console's server failed: {error}")))
    }
}

fn router<DB: Store>(context: Arc<ConsoleContext<DB>>, address: SocketAddr) -> Router {
    let routes = Router::new()
        .route("/", get(overview::show::<DB>))
        .route("/letters", get(letters::show::<DB>))
        .route("/letters/replay", post(bulk_actions::replay::<DB>))
        .route("/letters/drop", get(bulk_actions::discard::<DB>).post(bulk_actions::discard::<DB>))
        .route("/letters/{id}", get(letter::show::<DB>))
        .route(
            "/letters/{id}/{action}",
            get(questions::change_letter::<DB>).post(actions::change_letter::<DB>),
        )
        .route("/held", get(held::show::<DB>))
        .route("/consumers/{action}", post(actions::pause_or_resume::<DB>))
        .route("/jobs", get(jobs::list::<DB>))
        .route("/jobs/cancel", get(job_cancellation::preview::<DB>).post(job_cancellation::confirm::<DB>))
        .route("/jobs/{id}", get(letter::show_job::<DB>))
        .route("/jobs/{id}/cancel", get(questions::cancel_job::<DB>).post(actions::cancel_job::<DB>))
        .route("/timers", get(timers::show::<DB>))
        .route("/timers/{id}", get(timers::show_one::<DB>))
        .route("/timers/{id}/run", get(timers::preview_run::<DB>))
        .route("/timers/{id}/cancel", get(timers::preview_cancel::<DB>))
        .route("/timers/run", post(actions::run_timer::<DB>))
        .route("/timers/cancel", post(actions::cancel_timer::<DB>))
        .route("/tenants", get(tenants::show::<DB>))
        .route("/outbox", get(outbox::show::<DB>))
        .route("/keys", get(keys::show::<DB>))
        .route("/find", get(find::show::<DB>))
        .route("/results/{id}", get(submission::show_result::<DB>))
        .route_layer(middleware::from_fn_with_state(Arc::clone(&context), submission::act_once::<DB>))
        .route(access::SIGN_IN, post(access::sign_in::<DB>))
        .fallback(async || Page::error(StatusCode::NOT_FOUND, "The console has no such page."))
        .with_state(Arc::clone(&context));
    let is_local = address.ip().is_loopback();
    let guard = move |request: Request, next: Next| {
        let context = Arc::clone(&context);
        async move {
            // Prevents DNS rebinding.
            if is_local && !access::has_loopback_host(request.headers()) {
                return (StatusCode::FORBIDDEN, "open the console as localhost or by its IP address")
                    .into_response();
            }
            let signs_in = request.method() == Method::POST && request.uri().path() == access::SIGN_IN;
            let refusal = if signs_in { None } else { context.token.refusal(&request) };
            // Not even the database's name is for a visitor without the token.
            let database = if signs_in || refusal.is_some() { "" } else { &context.database };
            let is_read_only = !database.is_empty() && context.is_read_only().await;
            let response = match refusal {
                Some(refusal) => refusal,
                None if is_read_only && request.method() == Method::POST => {
                    Page::error(StatusCode::FORBIDDEN, layout::READ_ONLY).into_response()
                }
                None => next.run(request).await,
            };
            let is_signed_in = !database.is_empty();
            let paused = if is_signed_in && layout::needs_pauses(&response) {
                context.paused().await
            } else {
                Vec::new()
            };
            let mut response = layout::render(response, database, &paused, is_read_only);
            access::add_security_headers(response.headers_mut());
            response
        }
    };
    routes.layer(middleware::from_fn(guard))
}
