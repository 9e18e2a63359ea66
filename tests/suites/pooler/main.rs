//! Case C19: PgBouncer between a worker and its database. In transaction mode with prepared statements a worker
//! does all that it does without; one that could run wrong statements is refused at start.

mod few_connections;
mod fixture;
mod lock_waits;
mod refusals;
mod start;
