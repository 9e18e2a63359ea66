//! A user's credentials.

use std::path::Path;

use async_nats::Auth;
use handstamp_core::source::SourceError;
use nkeys::KeyPair;

#[derive(Clone, Default)]
pub(crate) struct Login {
    pub user: Option<String>,
    pub password: Option<String>,
    pub token: Option<String>,
    jwt: Option<String>,
    key_pair: Option<KeyPair>,
}

impl Login {
    pub fn set_seed(&mut self, seed: &str) -> Result<(), SourceError> {
        let invalid =
            |_| SourceError::Misconfigured("invalid NATS seed; use the key that starts with `SU`".into());
        self.key_pair = Some(KeyPair::from_seed(seed.trim()).map_err(invalid)?);
        Ok(())
    }

    /// Reads a `.creds` file, whose first two sections are the JWT and the seed.
    pub async fn read_file(&mut self, path: &Path) -> Result<(), SourceError> {
        let invalid = |reason: String| {
            SourceError::Misconfigured(format!(
                "cannot read NATS credentials from {}: {reason}; name a `.creds` file with a user JWT and seed",
                path.display()
            ))
        };
        let text =
            tokio::fs::read_to_string(path).await.map_err(|error| invalid(error.kind().to_string()))?;
        let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        let mut sections = lines.windows(2).filter(|pair| pair[0].contains("---BEGIN ")).map(|pair| pair[1]);
        let (jwt, seed) =
            sections.next().zip(sections.next()).ok_or_else(|| invalid("a section is missing".into()))?;
        self.jwt = Some(jwt.to_owned());
        self.set_seed(seed)
    }

    /// Answers a server's challenge.
    pub fn answer(&self, nonce: &[u8]) -> Auth {
        let mut auth = Auth::new();
        auth.username.clone_from(&self.user);
        auth.password.clone_from(&self.password);
        auth.token.clone_from(&self.token);
        auth.jwt.clone_from(&self.jwt);
        if let Some(key_pair) = &self.key_pair {
            // Signing fails only without a seed.
            auth.signature = key_pair.sign(nonce).ok();
            auth.nkey = self.jwt.is_none().then(|| key_pair.public_key());
        }
        auth
    }
}
