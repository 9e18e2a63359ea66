//! Traits that users implement. A new required item fails to compile here.

use std::marker::PhantomData;

use handstamp::handler::{KeySource, Outcome};
use handstamp::{AsConnection, BoxError, Failure, FromMessage, FromRef, Handler, Inbox, Key, Message, Store};

pub struct Custom;

impl FromMessage for Custom {
    const NEEDS_PAYLOAD: bool = false;

    fn from_message(_: &Message, _: &Key) -> Result<Self, BoxError> {
        Ok(Self)
    }
}

impl FromRef<String> for Custom {
    fn from_ref(_: &String) -> Self {
        Self
    }
}

impl Outcome for Custom {
    fn into_result(self) -> Result<(), Failure> {
        Ok(())
    }
}

#[cfg(feature = "testing")]
impl handstamp::testing::Look for Custom {
    type Seen = ();

    fn look(&self) -> impl Future<Output = ()> {
        std::future::ready(())
    }
}

#[cfg(feature = "http")]
impl handstamp::Verifier for Custom {
    async fn verify(&self, _: &axum::http::request::Parts, _: &[u8]) -> Result<(), handstamp::VerifyError> {
        Ok(())
    }

    fn secret_headers(&self) -> &[&str] {
        &[]
    }
}

struct UnitOfWork<DB: Store>(DB::Connection);

impl<DB: Store> AsConnection for UnitOfWork<DB> {
    type Database = DB;

    fn as_connection(&mut self) -> &mut DB::Connection {
        &mut self.0
    }
}

struct Manual<DB>(PhantomData<fn() -> DB>);

impl<DB: Store> Handler for Manual<DB> {
    const CONSUMER: &'static str = "manual";
    const KEY: KeySource = KeySource::MessageKey;
    type Arguments = ();
    type Access = Inbox<DB>;
    type Output = Custom;

    fn call((): (), _: &mut Inbox<DB>) -> impl Future<Output = Custom> + Send {
        std::future::ready(Custom)
    }
}
