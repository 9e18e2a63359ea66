use std::fs;

use handstamp_tests::{ChildProcess, kafka_brokers};
use sqlx::postgres::PgConnectOptions;
use tempfile::TempDir;
use tokio::process::Command;

/// The configuration and offsets of a standalone Kafka Connect worker, which outlive its process.
pub struct Connect(TempDir);

impl Connect {
    pub fn new(connector: &str, database: &PgConnectOptions) -> anyhow::Result<Self> {
        let directory = TempDir::new()?;
        // Connect saves offsets only on a graceful stop here, so a kill always causes a resend.
        let worker = format!(
            "bootstrap.servers={}
             key.converter=org.apache.kafka.connect.json.JsonConverter
             value.converter=org.apache.kafka.connect.json.JsonConverter
             offset.storage.file.filename=offsets
             offset.flush.interval.ms=3600000
             task.shutdown.graceful.timeout.ms=60000
             plugin.discovery=service_load
             listeners=http://127.0.0.1:0",
            kafka_brokers()
        );
        // The last value of a property wins.
        let connector = format!(
            "{connector}
             database.hostname={}
             database.port={}
             database.user={}
             database.dbname=postgres",
            database.get_host(),
            database.get_port(),
            database.get_username()
        );
        fs::write(directory.path().join("worker.properties"), worker)?;
        fs::write(directory.path().join("connector.properties"), connector)?;
        Ok(Self(directory))
    }

    pub fn start(&self) -> ChildProcess {
        let jars = std::env::var("DEBEZIUM_JARS").expect("run this test with tests/external/debezium/run");
        let mut java = Command::new("java");
        java.current_dir(&self.0)
            .args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData"])
            .args(["-Dlog4j2.level=WARN", "-cp", &format!("{jars}/*")])
            .args([
                "org.apache.kafka.connect.cli.ConnectStandalone",
                "worker.properties",
                "connector.properties",
            ]);
        ChildProcess::spawn_with_callback(java, |line| println!("connect: {line}"))
    }
}
