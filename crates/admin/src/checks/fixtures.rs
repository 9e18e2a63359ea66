use handstamp_inbox::migrate::SchemaVersion;
use handstamp_inbox::server::server_info::{ConnectionLimit, Pooling, PostgresInfo, Setting, TableInfo};

pub(super) fn facts() -> PostgresInfo {
    let settings = [
        ("autovacuum", "on"),
        ("default_transaction_isolation", "read committed"),
        ("default_transaction_read_only", "off"),
        ("fsync", "on"),
        ("full_page_writes", "on"),
        ("idle_in_transaction_session_timeout", "0"),
        ("idle_session_timeout", "0"),
        ("lock_timeout", "0"),
        ("statement_timeout", "0"),
        ("synchronous_commit", "on"),
        ("transaction_timeout", "0"),
        ("zero_damaged_pages", "off"),
    ];
    let setting = |(name, value): (&str, &str)| Setting {
        name: name.to_owned(),
        value: value.to_owned(),
        source: "default".to_owned(),
    };
    PostgresInfo {
        version: 180_001,
        encoding: "UTF8".to_owned(),
        recovering: false,
        role: "app".to_owned(),
        superuser: false,
        database: "shop".to_owned(),
        settings: settings.into_iter().map(setting).collect(),
        connection_limits: vec![ConnectionLimit { whose: "the server".to_owned(), limit: 97, used: 20 }],
        schema: Some(SchemaVersion { have: 3, need: 3, oldest_program: 0 }),
        tables: ["handstamp.inbox", "handstamp.progress"].map(table).into(),
        missing_privileges: Vec::new(),
        inherited_grants: Vec::new(),
        public_routines: Vec::new(),
        missing_standbys: None,
        asynchronous_standbys: Vec::new(),
        daily_table_publications: Vec::new(),
        pooling: Pooling::Own,
        citus: None,
    }
}

pub(super) fn table(name: &str) -> TableInfo {
    TableInfo { name: name.to_owned(), unlogged: false, row_security: None, autovacuum_off: false }
}

pub(super) fn with(name: &str, value: &str, source: &str) -> PostgresInfo {
    let mut facts = facts();
    for setting in facts.settings.iter_mut().filter(|setting| setting.name == name) {
        (setting.value, setting.source) = (value.to_owned(), source.to_owned());
    }
    facts
}
