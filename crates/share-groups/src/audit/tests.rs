use super::*;

const TOPIC: [u8; 16] = [1; 16];

/// One partition, in a group with five deliveries and a grace period of 60 seconds.
struct Scene {
    audit: Audit,
    zero: Instant,
    log_start: i64,
}

impl Scene {
    fn new(bookmark: Option<&str>) -> Self {
        let config = AuditConfig { delivery_limit: 5, grace: Duration::from_mins(1) };
        Self { audit: Audit::new(config, TOPIC, bookmark), zero: Instant::now(), log_start: 0 }
    }

    /// Starts with 50 undelivered records at epoch 10.
    fn with_backlog() -> Self {
        let mut scene = Self::new(None);
        scene.observe(0, 10, 0..50);
        scene
    }

    fn observe(&mut self, second: u64, epoch: i32, open: Range<i64>) -> Vec<(i32, Range<i64>)> {
        let elapsed = Duration::from_secs(second);
        let (taken_at, time) = (self.zero + elapsed, SystemTime::UNIX_EPOCH + elapsed);
        let offsets = PartitionOffsets {
            log_start: self.log_start,
            log_end: open.end,
            start: Some(open.start),
            lag: None,
            stable_end: open.end,
            later_end: open.end,
            reach: open.end.min(open.start + 300),
            ..PartitionOffsets::default()
        };
        let snapshot = Snapshot {
            taken_at,
            time,
            epoch,
            has_group: true,
            topic_id: TOPIC,
            partitions: [(0, offsets)].into(),
            offline: Vec::new(),
        };
        self.audit.observe(&snapshot, taken_at)
    }
}

#[test]
fn a_stable_group_rereads_nothing_and_verifies_after_the_grace_period() {
    let mut scene = Scene::with_backlog();
    scene.observe(10, 14, 50..50);
    assert_eq!((scene.audit.verified(0), scene.audit.done_until()), (Some(0), None));
    scene.observe(70, 14, 50..50);
    assert_eq!((scene.audit.verified(0), scene.audit.done_until()), (Some(50), Some(SystemTime::UNIX_EPOCH)));
    assert!(scene.audit.suspects().is_empty());
}

#[test]
fn the_worker_after_a_crash_loop_rereads_from_the_bookmark() {
    let mut scene = Scene::new(Some(&Scene::with_backlog().audit.bookmark()));
    scene.observe(0, 15, 40..50);
    assert_eq!(scene.audit.suspects(), [(0, 0..40)]);
}

#[test]
fn crashes_that_the_coordinator_notices_late_still_count() {
    let mut scene = Scene::with_backlog();
    scene.observe(10, 10, 50..50);
    scene.observe(55, 15, 50..50);
    scene.observe(200, 15, 50..50);
    assert_eq!((scene.audit.verified(0), scene.audit.suspects()), (Some(0), vec![(0, 0..50)]));
}

#[test]
fn the_bookmark_never_passes_an_unacknowledged_reread() {
    let mut scene = Scene::with_backlog();
    scene.observe(10, 15, 50..50);
    scene.audit.reread(0, [3, 7, 9], 0..50);
    for offset in [3, 9] {
        scene.audit.acknowledged(0, offset);
    }
    scene.observe(200, 15, 50..50);
    assert_eq!((scene.audit.verified(0), scene.audit.done_until()), (Some(7), None));
    scene.audit.acknowledged(0, 7);
    assert_eq!((scene.audit.verified(0), scene.audit.suspects()), (Some(50), vec![]));
}

#[test]
fn restarts_on_an_idle_topic_make_no_later_record_suspect() {
    let mut scene = Scene::new(None);
    scene.observe(0, 1, 50..50);
    scene.observe(10, 30, 50..50);
    scene.observe(20, 30, 60..60);
    assert!(scene.audit.suspects().is_empty());
}

#[test]
fn restarts_do_not_make_a_whole_backlog_suspect() {
    let mut scene = Scene::new(None);
    scene.observe(0, 1, 0..100_000);
    scene.observe(10, 30, 200..100_000);
    scene.observe(20, 30, 90_000..100_000);
    assert_eq!(scene.audit.suspects(), [(0, 0..500)]);
}

#[test]
fn suspect_records_that_retention_deleted_are_reported_once() {
    let mut scene = Scene::with_backlog();
    scene.log_start = 20;
    assert_eq!(scene.observe(10, 15, 50..50), [(0, 0..20)]);
    assert!(scene.observe(20, 15, 50..50).is_empty());
    assert_eq!(scene.audit.suspects(), [(0, 20..50)]);
}

#[test]
fn the_bookmark_of_another_topic_vouches_for_nothing() {
    let mut scene = Scene::new(Some(&format!("{} 5 0:50:9:0:0", Uuid::nil().simple())));
    scene.observe(0, 9, 30..30);
    assert_eq!(scene.audit.suspects(), [(0, 0..30)]);
}

#[test]
fn a_changed_delivery_limit_makes_the_records_in_flight_suspect() {
    let mut running = Scene::with_backlog();
    let mut restarted = Scene::new(Some(&running.audit.bookmark().replace(" 5 ", " 2 ")));
    running.audit.set_delivery_limit(2);
    for scene in [&mut running, &mut restarted] {
        scene.observe(10, 11, 50..50);
        scene.observe(20, 11, 60..60);
        assert_eq!(scene.audit.suspects(), [(0, 0..50)]);
    }
}

#[test]
fn retention_that_overtakes_the_group_between_snapshots_is_reported() {
    let mut scene = Scene::with_backlog();
    scene.observe(10, 10, 5..50);
    scene.log_start = 20;
    assert_eq!(scene.observe(20, 10, 30..50), [(0, 5..20)]);
    assert!(scene.observe(30, 10, 30..50).is_empty());
}
