//! A mock registry on loopback, with TLS and basic authentication, that serves the sample schemas.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU16, AtomicUsize};

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use handstamp::SchemaRegistry;
use native_tls::{Identity, TlsAcceptor};
use serde_json::{Value, json};

/// The status with which the server closes connections without answering.
pub const DOWN: u16 = 0;
/// The id of a schema with the wire format of the sample `avro`, whose defaults do not match their types.
pub const INVALID_DEFAULTS: u8 = 100;

/// The id of a union of `bank.Deposit` and `bank.Refund`, which both have the wire format of the sample `avro`.
pub const UNION: u8 = 98;

/// The ids of two versions of a `.proto` file. The second declares `Refund` above `Deposit`.
pub const PROTOBUF: [u8; 2] = [96, 97];

fn proto_file(names: &[&str]) -> Value {
    let message = |name| format!("message {name} {{ map<string, string> tags = 2; message Line {{}} }}");
    let messages: String = names.iter().map(message).collect();
    json!({ "schemaType": "PROTOBUF", "schema": format!("syntax = \"proto3\"; package bank; {messages}") })
}

/// Schemas with the wire format of the sample `avro`, each with its id, name and aliases.
pub const RENAMED: [(u8, &str, &[&str]); 3] = [
    (90, "bank.Credit", &["Deposit"]),
    (91, "ledger.Credit", &["bank.Credit"]),
    (92, "ledger.Deposit", &["bank.Credit"]),
];

fn deposit(name: &str, aliases: &[&str]) -> Value {
    let fields = json!([
        { "name": "id", "type": "string" },
        { "name": "amount", "type": "long" },
        { "name": "note", "type": "string" },
    ]);
    json!({ "type": "record", "name": name, "aliases": aliases, "fields": fields })
}

fn union() -> Value {
    ["bank.Deposit", "bank.Refund"].map(|name| deposit(name, &[])).into()
}

fn invalid_defaults() -> Value {
    let record = |name: &str, fields: Value| json!({ "type": "record", "name": name, "fields": fields });
    let inner = record("Note", json!([{ "name": "default", "type": "string", "default": null }]));
    let fields = json!([
        { "name": "id", "type": "string", "default": null },
        { "name": "amount", "type": "long", "default": "0" },
        { "name": "note", "type": inner },
    ]);
    record("Deposit", fields)
}

/// Returns the schema and the framed datum of each sample from Java, by name.
pub fn java_samples() -> Result<BTreeMap<String, (String, Vec<u8>)>> {
    let samples: BTreeMap<String, (String, String)> =
        serde_json::from_str(include_str!("../producers/samples/avro_java.json"))?;
    let framed = samples.into_iter().zip(INVALID_DEFAULTS + 1..).map(|((name, (schema, datum)), id)| {
        Ok((name, (schema, [vec![0, 0, 0, 0, id], BASE64_STANDARD.decode(datum)?].concat())))
    });
    framed.collect()
}

pub struct Server {
    pub url: String,
    pub certificate: Vec<u8>,
    status: AtomicU16,
    requests: AtomicUsize,
}

impl Server {
    pub fn start() -> Result<Arc<Self>> {
        let folder = tempfile::tempdir()?;
        let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key -out certificate \
                         -subj /CN=registry -addext subjectAltName=IP:127.0.0.1";
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&folder).output()?;
        ensure!(output.status.success(), "{output:?}");
        let certificate = fs::read(folder.path().join("certificate"))?;
        let tls =
            TlsAcceptor::new(Identity::from_pkcs8(&certificate, &fs::read(folder.path().join("key"))?)?)?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let url = format!("https://{}/", listener.local_addr()?);
        let server = Arc::new(Self { url, certificate, status: 200.into(), requests: 0.into() });
        let shared = Arc::clone(&server);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The client reports a failed connection.
                let _closed = shared.serve(&tls, stream);
            }
        });
        Ok(server)
    }

    pub fn client(&self) -> SchemaRegistry {
        SchemaRegistry::new(&self.url).basic_auth("user", "secret").ca_certificate(&*self.certificate)
    }

    pub fn set_status(&self, status: u16) {
        self.status.store(status, SeqCst);
    }

    pub fn requests(&self) -> usize {
        self.requests.load(SeqCst)
    }

    fn serve(&self, tls: &TlsAcceptor, stream: TcpStream) -> Result<()> {
        let status = self.status.load(SeqCst);
        self.requests.fetch_add(1, SeqCst);
        ensure!(status != DOWN);
        let mut stream = tls.accept(stream)?;
        let lines = BufReader::new(&mut stream).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let path = head.first().and_then(|line| line.split([' ', '?']).nth(1)).context("no path")?;
        let mut responses: Value = serde_json::from_str(include_str!("../producers/samples/registry.json"))?;
        responses[format!("/schemas/ids/{INVALID_DEFAULTS}")] =
            json!({ "schema": invalid_defaults().to_string() });
        responses[format!("/schemas/ids/{UNION}")] = json!({ "schema": union().to_string() });
        for (id, name, aliases) in RENAMED {
            responses[format!("/schemas/ids/{id}")] = json!({ "schema": deposit(name, aliases).to_string() });
        }
        for (id, names) in PROTOBUF.into_iter().zip([&["Deposit"][..], &["Refund", "Deposit"]]) {
            responses[format!("/schemas/ids/{id}")] = proto_file(names);
        }
        for (schema, payload) in java_samples()?.into_values() {
            responses[format!("/schemas/ids/{}", payload[4])] = json!({ "schema": schema });
        }
        let is_authorized = head.iter().any(|line| line.ends_with(": Basic dXNlcjpzZWNyZXQ="));
        let (status, body) = match (if is_authorized { status } else { 401 }, responses.get(path)) {
            (200, Some(schema)) => (200, schema.clone()),
            (200, None) => (404, json!({ "error_code": 40403, "message": "Schema not found" })),
            (status, _) => (status, json!({ "error_code": status, "message": "failed" })),
        };
        let body = body.to_string();
        Ok(write!(stream, "HTTP/1.1 {status} Status\r\ncontent-length: {}\r\n\r\n{body}", body.len())?)
    }
}
