//! The one definition of when a held message may run, as SQL about the row `d`. Leases and health both use it.
//!
//! A row may run if it is due, is first of its order key, and is not a retry whose unit rests. The poll tests only
//! `is_due`, so it may wake a search that finds nothing, but misses no row.

/// Whether its time has come. A lease postpones it.
macro_rules! is_due {
    () => {
        "d.replay_at <= {now} AND d.closed_at IS NULL"
    };
}

/// Whether a worker has it, or had it and died.
macro_rules! is_taken {
    () => {
        "d.taken > 0 AND d.replay_at IS NOT NULL"
    };
}

/// Whether it was tried before. The indexes `dead_letters_due` and `dead_letters_turns` have this expression.
macro_rules! is_retry {
    () => {
        "(d.attempts > 0 OR d.replays > 0)"
    };
}

/// Whether the index `dead_letters_keyed` lists it.
macro_rules! is_untried_with_key {
    () => {
        "d.attempts = 0 AND d.replays = 0 AND (d.order_key IS NOT NULL OR d.turn IS NOT NULL)"
    };
}

/// The number of its [`ShareKey::Unordered`](handstamp_flow::waiting::ShareKey), as `dead_letters_turns` has it.
macro_rules! turn {
    ($row:literal) => {
        concat!(
            "CASE WHEN ",
            $row,
            ".attempts > 0 OR ",
            $row,
            ".replays > 0 THEN coalesce(",
            $row,
            ".turn, ",
            $row,
            ".partition, ",
            $row,
            ".unit, -1) ELSE coalesce(",
            $row,
            ".turn, -1) END"
        )
    };
}

/// The unordered turns of a consumer whose retries rest.
macro_rules! resting_turns {
    ($consumer:literal) => {
        concat!(
            "SELECT coalesce(m.turn, m.partition, m.unit, -1) FROM handstamp.dead_letters m {indexed dead_letters_resting}
             WHERE m.consumer = ", $consumer, " AND m.unit_rests_until > {now} ORDER BY m.unit_rests_until"
        )
    };
}

/// Whether it is a retry whose unit rests. `$1` is the consumer.
macro_rules! rests {
    () => {
        concat!(
            "(",
            is_retry!(),
            " AND d.order_key IS NULL AND ",
            turn!("d"),
            " IN (",
            resting_turns!("$1"),
            "))"
        )
    };
}

/// The lowest id among the open rows `b` of an order key that an index lists. The floor skips deleted rows, and falls to
/// the rows that gained their order key after it had passed them. With `=` instead of a range, the planner might walk the
/// primary key.
macro_rules! lowest {
    ($consumer:literal, $key:literal, $floor:literal) => {
        lowest!($consumer, $key, $floor, "dead_letters_order", "b.id", "")
    };
    ($consumer:literal, $key:literal, $floor:literal, $index:literal, $id:literal, $only:literal) => {
        concat!(
            "(SELECT b.id FROM handstamp.dead_letters b {indexed ",
            $index,
            "}
              WHERE b.consumer = ",
            $consumer,
            " AND b.order_key <= ",
            $key,
            " AND b.closed_at IS NULL ",
            $only,
            "
                AND (b.order_key, ",
            $id,
            ") >= (",
            $key,
            ", (SELECT CASE WHEN ",
            $floor,
            " = 0 THEN 0 ELSE {least ",
            $floor,
            ", (
                    SELECT g.id FROM handstamp.dead_letters g
                    WHERE g.consumer = ",
            $consumer,
            " AND g.gained_order_key AND g.order_key IS NOT NULL
                      AND g.closed_at IS NULL ORDER BY g.id + 0 LIMIT 1)} END))
              ORDER BY b.order_key, ",
            $id,
            " LIMIT 1)"
        )
    };
}

/// The id of an order key's first row. `$1` is the consumer.
///
/// That is its lowest, unless a job is taken. Another with a lower id may commit later, and must not run beside it.
macro_rules! first_of_key {
    ($key:literal, $floor:literal) => {
        concat!(
            "coalesce(",
            lowest!(
                "$1",
                $key,
                $floor,
                "dead_letters_taken",
                "b.id + 0",
                "AND b.taken > 0 AND b.source = 'apply'"
            ),
            ", ",
            lowest!("$1", $key, $floor),
            ")"
        )
    };
}

/// Whether it may run, given the id of its key's first row. `IS TRUE` keeps the planner from choosing an index for it.
macro_rules! may_run {
    ($first:expr) => {
        concat!(
            "(",
            is_due!(),
            " AND (d.order_key IS NULL OR d.id = ",
            $first,
            ") AND NOT ",
            rests!(),
            ") IS TRUE"
        )
    };
}
