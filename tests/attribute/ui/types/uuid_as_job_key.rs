use handstamp::Job;

fn main() {
    let _ = Job::untyped("charge", &5).key(sqlx::types::Uuid::nil());
}
