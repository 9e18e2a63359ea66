use handstamp::{BoxError, reject};
use serde::{Deserialize, Serialize};

/// The payload of every message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deposit {
    /// Counts from 0, in the order of production.
    pub number: u64,
    /// The account to credit.
    pub account: i64,
    /// The amount to credit.
    pub amount: i64,
    /// The account that pays, if this is a transfer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<i64>,
}

impl Deposit {
    /// Returns each account and the change of its balance, in ascending order so that two transfers cannot deadlock.
    pub fn postings(&self) -> impl Iterator<Item = (i64, i64)> + use<> {
        let mut postings = [Some((self.account, self.amount)), self.from.map(|from| (from, -self.amount))];
        postings.sort_unstable();
        postings.into_iter().flatten()
    }

    /// Rejects a negative amount.
    pub(crate) fn validate(&self) -> Result<(), BoxError> {
        if self.amount < 0 { Err(reject("the amount is negative").into()) } else { Ok(()) }
    }
}
