//! Blocks and releases many order keys with a few statements, for an operator's command that may name 100,000.

use std::collections::{BTreeMap, BTreeSet};

use super::transitions;
use crate::db::{ConsumerId, Fragments, Timed as _, expand, sql};
use crate::failure::Failure;
use crate::transaction::TransactionStore;

const STEP: &str = "locking message keys";
/// How many keys one statement takes.
const PAGE: usize = 5_000;

/// The id of the first open row of the key `k.order_key` of the consumer `$1`.
pub(super) const FIRST_OF_EACH: Fragments = &[(
    "first_of_each",
    "(SELECT id FROM handstamp.dead_letters
      WHERE consumer = $1 AND order_key BETWEEN k.order_key AND k.order_key AND closed_at IS NULL
      ORDER BY order_key, id LIMIT 1)",
)];
pub(super) const ON_POSTGRES: Fragments =
    &[("keys", "(SELECT decode(unnest($2::text[]), 'hex') AS order_key) AS k")];
pub(super) const ON_SQLITE: Fragments =
    &[("keys", "(SELECT unhex(value) AS order_key FROM json_each($2)) AS k")];

/// Order keys, in hexadecimal and in the order in which every transaction locks them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeySet(BTreeMap<ConsumerId, BTreeSet<String>>);

impl KeySet {
    pub(crate) fn insert(&mut self, consumer: ConsumerId, order_key: &[u8]) {
        self.0.entry(consumer).or_default().insert(hex::encode(order_key));
    }

    fn pages(&self) -> Vec<(ConsumerId, Vec<String>)> {
        let mut pages = Vec::new();
        for (consumer, keys) in &self.0 {
            let keys: Vec<_> = keys.iter().cloned().collect();
            pages.extend(keys.chunks(PAGE).map(|page| (*consumer, page.to_vec())));
        }
        pages
    }

    /// Blocks the keys, and locks them until the transaction ends. A worker locks a key before its rows.
    pub(crate) async fn block<DB: TransactionStore>(
        &self,
        connection: &mut DB::Connection,
    ) -> Result<(), Failure> {
        const BLOCK: Fragments = &[(
            "block",
            "INSERT INTO handstamp.blocked AS held (consumer, order_key) SELECT $1, order_key FROM {keys} ORDER BY order_key
             ON CONFLICT (consumer, order_key) DO UPDATE SET blocked_at = held.blocked_at",
        )];
        for (consumer, keys) in self.pages() {
            let block =
                sql(expand!("{block}", BLOCK, ON_POSTGRES)).sqlite(expand!("{block}", BLOCK, ON_SQLITE));
            block
                .persistent(false)
                .bind(consumer.0)
                .bind_list(keys)
                .execute(connection)
                .timed::<DB>(STEP)
                .await?;
        }
        Ok(())
    }

    /// Unblocks those of the locked keys that have no open row, and queues the next row of the others.
    pub(crate) async fn release<DB: TransactionStore>(
        &self,
        connection: &mut DB::Connection,
    ) -> Result<(), Failure> {
        const UNBLOCK: Fragments = &[(
            "unblock",
            "DELETE FROM handstamp.blocked
             WHERE consumer = $1 AND order_key IN (SELECT order_key FROM {keys} WHERE {first_of_each} IS NULL)",
        )];
        for (consumer, keys) in self.pages() {
            sql(expand!("{unblock}", UNBLOCK, FIRST_OF_EACH, ON_POSTGRES))
                .sqlite(expand!("{unblock}", UNBLOCK, FIRST_OF_EACH, ON_SQLITE))
                .persistent(false)
                .bind(consumer.0)
                .bind_list(&keys[..])
                .execute(connection)
                .timed::<DB>(STEP)
                .await?;
            transitions::queue_all_blocked::<DB>(connection, consumer, &keys).await?;
        }
        Ok(())
    }
}
