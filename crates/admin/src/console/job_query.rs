//! The search form of the Jobs page.

use axum::http::StatusCode;
use serde::Deserialize;

use super::format::url;
use super::layout::Page;
use handstamp_inbox::jobs::JobState;
use handstamp_inbox::jobs::search::{JobLocation, JobSearch, STATES};

/// An empty field matches everything.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct JobQuery {
    pub(super) consumer: String,
    pub(super) id: String,
    pub(super) key: String,
    pub(super) tenant: String,
    pub(super) state: String,
    /// The previous page's last job. With an offset, each job that finishes would make the next page skip another.
    after_row: i64,
    after_timer: Option<String>,
}

impl JobQuery {
    pub(super) fn search(&self) -> JobSearch<'_> {
        JobSearch {
            consumer: given(&self.consumer),
            key: given(&self.key),
            tenant: given(&self.tenant),
            id: given(&self.id),
            rows_only: false,
        }
    }

    pub(super) fn states(&self) -> Result<Vec<JobState>, Page> {
        let mut states = STATES.to_vec();
        states.retain(|state| self.state.is_empty() || state.as_str() == self.state);
        if states.is_empty() {
            let message = format!("`state` must be one of: {}.", STATES.map(JobState::as_str).join(", "));
            return Err(Page::error(StatusCode::BAD_REQUEST, &message));
        }
        Ok(states)
    }

    /// Leaves out the jobs that wait for an operator, who replays or drops each of them.
    pub(super) fn cancellable_states(&self) -> Result<Vec<JobState>, Page> {
        let mut states = self.states()?;
        states.retain(|state| !matches!(state, JobState::Stopped | JobState::Failed));
        Ok(states)
    }

    pub(super) fn after(&self) -> JobLocation {
        self.after_timer.clone().map_or(JobLocation::Row(self.after_row), JobLocation::Timer)
    }

    pub(super) fn is_first_page(&self) -> bool {
        self.after_row == 0 && self.after_timer.is_none()
    }

    /// Returns the filled fields, without the page.
    pub(super) fn fields(&self) -> Vec<(&str, &str)> {
        let fields = [
            ("consumer", &self.consumer),
            ("id", &self.id),
            ("key", &self.key),
            ("tenant", &self.tenant),
            ("state", &self.state),
        ];
        fields.into_iter().filter_map(|(name, value)| Some((name, given(value)?))).collect()
    }

    pub(super) fn url(&self, path: &str) -> String {
        url(path, &self.fields())
    }

    pub(super) fn url_of_state(&self, state: &str) -> String {
        Self { state: state.to_owned(), ..self.clone() }.url("/jobs")
    }

    pub(super) fn url_after(&self, last: &JobLocation) -> String {
        let (name, value) = match last {
            JobLocation::Row(row) => ("after_row", row.to_string()),
            JobLocation::Timer(timer) => ("after_timer", timer.clone()),
        };
        let mut fields = self.fields();
        fields.push((name, value.as_str()));
        url("/jobs", &fields)
    }
}

fn given(field: &str) -> Option<&str> {
    Some(field.trim()).filter(|field| !field.is_empty())
}
