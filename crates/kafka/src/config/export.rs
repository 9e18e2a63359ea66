//! Exposes a configuration to the share group source, whose client is not librdkafka.

use std::collections::BTreeMap;
use std::time::SystemTime;

use tokio::sync::mpsc;

use super::{Kafka, KafkaConfigError};

#[doc(hidden)]
impl Kafka {
    /// Returns a property, unless it was inherited for a protocol that is not in use.
    pub fn setting(&self, name: &str) -> Option<&str> {
        self.get(name).filter(|_| !self.is_unused(name))
    }

    /// Runs the checks that need no librdkafka client.
    pub fn validate(&self) -> Result<(), KafkaConfigError> {
        self.check()?;
        self.check_security()
    }

    /// Returns the value, expiry and extensions of the OAUTHBEARER token. Waits for the provider's first result.
    pub async fn current_token(&self) -> Result<(String, SystemTime, BTreeMap<String, String>), String> {
        let tokens = self.tokens().ok_or("there is no token provider; call `Kafka::token_provider`")?;
        let (sender, mut updates) = mpsc::unbounded_channel();
        let subscribed = tokens.subscribe(move |update| {
            let _no_longer_waiting = sender.send(match update {
                Ok(token) => Ok((token.value.clone(), token.expires_at, token.extensions.clone())),
                Err(reason) => Err(reason.clone()),
            });
        });
        let _subscription =
            subscribed.map_err(|error| format!("cannot start the token provider: {error}"))?;
        updates.recv().await.unwrap_or_else(|| Err("the token provider stopped".to_owned()))
    }
}
