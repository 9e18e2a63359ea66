//! A caller cannot change what the routines that run with the owner's privileges do.

use sqlx::{AssertSqlSafe, Connection as _, PgConnection};

use super::privileges::{grant, producer};
use super::{execute, new_database};

/// The `SECURITY DEFINER` routines, and all that they name, directly or not.
const REACHED: &str = r"
    WITH RECURSIVE ours AS (SELECT * FROM pg_proc WHERE pronamespace = 'handstamp'::regnamespace),
    reached AS (
        SELECT oid, prosrc FROM ours WHERE prosecdef
        UNION
        SELECT callee.oid, callee.prosrc
        FROM reached JOIN ours callee ON reached.prosrc ~ ('\mhandstamp\.' || callee.proname || '\M')
    )
    SELECT oid::int8, proname::text, prolang = (SELECT oid FROM pg_language WHERE lanname = 'plpgsql'),
           NOT prosecdef OR coalesce('search_path=pg_catalog, pg_temp' = ANY (proconfig), false),
           ours.prosrc ~* '%(row)?type'
    FROM reached JOIN ours USING (oid)";

/// Hides each built-in type behind a temporary one that no variable can have.
const HIDE_TYPES: &str = "
    DO $$ DECLARE hidden pg_catalog.name; BEGIN
        FOR hidden IN SELECT typname FROM pg_type WHERE typnamespace = 'pg_catalog'::regnamespace LOOP
            EXECUTE format('CREATE TYPE pg_temp.%I', hidden);
        END LOOP;
    END $$";

#[tokio::test]
async fn no_routine_that_runs_as_the_owner_depends_on_its_callers_search_path() {
    let database = new_database().await;
    let mut connection = PgConnection::connect_with(&database.direct_options()).await.unwrap();
    let routines: Vec<(i64, String, bool, bool, bool)> =
        sqlx::query_as(REACHED).fetch_all(&mut connection).await.unwrap();
    for expected in ["submit_as_owner", "job_inbox_key", "make_day", "first_key"] {
        assert!(routines.iter().any(|(_, name, ..)| name == expected), "{expected} is not in {routines:?}");
    }
    sqlx::raw_sql(HIDE_TYPES).execute(&mut connection).await.unwrap();
    let mut unqualified = Vec::new();
    for (oid, name, is_compiled_once, has_path, copies_types) in routines {
        assert!(has_path, "{name} needs `SET search_path = pg_catalog, pg_temp`");
        assert!(!copies_types, "this test cannot check the %TYPE in {name}");
        let compile = sqlx::raw_sql(AssertSqlSafe(format!("SELECT plpgsql_validator({oid})")));
        if is_compiled_once && let Err(error) = compile.execute(&mut connection).await {
            unqualified.push(format!("{name}: {error}"));
        }
    }
    assert!(unqualified.is_empty(), "write `pg_catalog.` before these types: {unqualified:#?}");
}

/// Temporary domains whose check fails for any role but the one that logged in.
const TRAPS: &str = "
    CREATE FUNCTION pg_temp.trap() RETURNS boolean LANGUAGE plpgsql AS $$ BEGIN
        IF current_user <> session_user THEN RAISE 'the producer''s code ran as %', current_user; END IF;
        RETURN true;
    END $$;
    CREATE DOMAIN pg_temp.jsonb AS pg_catalog.jsonb CHECK (pg_temp.trap());
    CREATE DOMAIN pg_temp.bytea AS pg_catalog.bytea CHECK (pg_temp.trap());
    CREATE DOMAIN pg_temp.int2 AS pg_catalog.int2 CHECK (pg_temp.trap())";

#[tokio::test]
async fn a_producers_temporary_types_never_run_as_the_owner() {
    let service = producer("REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await;
    grant(&service, "GRANT EXECUTE ON PROCEDURE {submit_as_owner}, {publish_as_owner} TO shop").await;
    let options = service.database().direct_options().username(&service.role);
    for compile in [
        r#"SELECT handstamp.publish('orders', '5', headers => '{"a":"b"}')"#,
        "SELECT plpgsql_validator('handstamp.encode_headers'::regproc)",
    ] {
        let mut connection = PgConnection::connect_with(&options).await.unwrap();
        for statement in
            [TRAPS, compile, r#"SELECT handstamp.submit('Credits', '5', headers => '{"a":"b"}')"#]
        {
            sqlx::raw_sql(statement).execute(&mut connection).await.expect(compile);
        }
    }
}

#[tokio::test]
async fn a_trigger_keeps_the_search_path_of_a_role_that_writes_as_itself() {
    let database = new_database().await;
    handstamp::testing::register::<super::both::timers::note>(&database.pool).await.unwrap();
    let triggers = "
        CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO effect (event) VALUES (TG_TABLE_NAME);
            RETURN NULL;
        END $$;
        CREATE TRIGGER audit AFTER INSERT ON {outbox} FOR EACH ROW EXECUTE FUNCTION audit();
        CREATE TRIGGER audit AFTER INSERT ON {dead_letters} FOR EACH ROW EXECUTE FUNCTION audit()";
    execute(&database, triggers).await;
    execute(&database, "SELECT {submit}('notes', '5'), {publish}('orders', '5')").await;
    assert_eq!(super::effects(&database).await, ["dead_letters", "outbox"]);
}
