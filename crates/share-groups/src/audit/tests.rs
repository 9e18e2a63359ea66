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
        let config =
            AuditConfig { delivery_limit: 5, grace: Duration::from_mins(1), max_in_flight: 100, reach: 300 };
        Self { audit: Audit::new(config, TOPIC, bookmark), zero: Instant::now(), log_start: 0 }
    }

    /// Starts with 50 undelivered records at epoch 10.
    fn with_backlog() -> Self {
        let mut scene = Self::new(None);
        scene.observe(0, 10, 0..50);
        scene
    }

    fn observe(&mut self, second: u64, epoch: i32, open: Range<i64>) -> Vec<(i32, Range<i64>)> {
        self.observe_offsets(second, epoch, self.offsets(open))
    }

    /// Observes a group that has also completed `ahead` of the open records.
    fn observe_ahead(&mut self, second: u64, open: Range<i64>, ahead: i64) {
        let lag = Some(open.end - open.start - ahead);
        self.observe_offsets(second, 10, PartitionOffsets { lag, ..self.offsets(open) });
    }

    fn offsets(&self, open: Range<i64>) -> PartitionOffsets {
        PartitionOffsets {
            log_start: self.log_start,
            log_end: open.end,
            start: Some(open.start),
            lag: None,
            stable_end: open.end,
            later_end: open.end,
            reach: open.end.min(open.start + 300),
            ..PartitionOffsets::default()
        }
    }

    fn observe_offsets(
        &mut self,
        second: u64,
        epoch: i32,
        offsets: PartitionOffsets,
    ) -> Vec<(i32, Range<i64>)> {
        let elapsed = Duration::from_secs(second);
        let (taken_at, time) = (self.zero + elapsed, SystemTime::UNIX_EPOCH + elapsed);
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
fn the_records_that_a_recreated_group_skips_are_reread() {
    for (start, suspects) in [(0, vec![]), (50, vec![(0, 0..50)])] {
        let mut scene = Scene::new(Some(&Scene::with_backlog().audit.bookmark()));
        scene.observe(0, 1, start..50);
        assert_eq!(scene.audit.suspects(), suspects);
        assert!(scene.audit.may_repeat(0, 49) && !scene.audit.may_repeat(0, 50));
        let mut second = Scene::new(Some(&scene.audit.bookmark()));
        second.observe(0, 2, start..50);
        assert!(second.audit.may_repeat(0, 49) && !second.audit.may_repeat(0, 50));
    }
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
fn a_group_that_cannot_be_moved_to_the_bookmark_is_reread_from_there() {
    let mut scene = Scene::new(Some(&Scene::with_backlog().audit.bookmark()));
    scene.observe_ahead(0, 40..50, 0);
    assert!(scene.audit.suspects().is_empty());
    scene.audit.distrust_group();
    scene.observe_ahead(0, 40..50, 0);
    assert_eq!(scene.audit.suspects(), [(0, 0..40)]);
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

#[test]
fn a_partition_is_read_directly_while_completed_records_fill_its_window() {
    let mut scene = Scene::new(None);
    scene.observe_ahead(0, 0..500, 100);
    assert!(scene.audit.suspects().is_empty());
    scene.observe_ahead(10, 0..500, 100);
    scene.audit.reread(0, [], 0..101);
    scene.observe_ahead(20, 0..500, 100);
    assert_eq!(scene.audit.suspects(), [(0, 101..500)]);
    // Neither retention nor records that arrive during a snapshot unblock it.
    scene.log_start = 200;
    let offsets = PartitionOffsets { lag: Some(500), later_end: 620, ..scene.offsets(0..600) };
    scene.observe_offsets(30, 10, offsets);
    assert_eq!(scene.audit.suspects(), [(0, 200..600)]);
    scene.observe_ahead(40, 300..600, 0);
    assert!(scene.audit.suspects().is_empty());
}

#[test]
fn a_long_retry_causes_a_reread_of_its_window_only() {
    let mut scene = Scene::new(None);
    scene.observe_ahead(0, 0..500, 100);
    scene.observe_ahead(10, 0..500, 100);
    assert_eq!(scene.audit.suspects(), [(0, 0..101)]);
    scene.audit.reread(0, [0], 0..101);
    scene.observe_ahead(600, 0..500, 100);
    assert!(scene.audit.suspects().is_empty());
}

#[test]
fn a_lag_that_no_worker_reduces_is_read_after_a_reconnect() {
    let mut scene = Scene::new(None);
    scene.observe_ahead(0, 3..50, 0);
    let early = scene.audit.bookmark();
    scene.observe_ahead(10, 3..50, 0);
    assert!(scene.audit.suspects().is_empty());
    let late = scene.audit.bookmark();
    for (bookmark, is_busy, is_read) in [(&early, false, false), (&late, true, false), (&late, false, true)] {
        let mut scene = Scene::new(Some(bookmark));
        scene.observe_ahead(0, 3..50, 0);
        assert!(scene.audit.suspects().is_empty());
        if is_busy {
            scene.audit.delivered();
        }
        scene.observe_ahead(10, 3..50, 0);
        assert_eq!(scene.audit.suspects(), Vec::from_iter(is_read.then_some((0, 3..4))));
    }
}

#[test]
fn after_a_leader_change_a_window_of_records_is_reread_behind_the_group() {
    let mut scene = Scene::with_backlog();
    let offsets = PartitionOffsets { lag: Some(990), diverged_at: Some(20), ..scene.offsets(0..1_000) };
    scene.observe_offsets(10, 10, offsets);
    assert_eq!(scene.audit.suspects(), [(0, 0..10)]);
    scene.observe_ahead(20, 900..1_000, 0);
    assert_eq!(scene.audit.suspects(), [(0, 0..310)]);
}

#[test]
fn a_leader_change_counts_until_the_group_reports_its_position() {
    let mut scene = Scene::new(None);
    scene.observe_ahead(0, 5_000..5_000, 0);
    let offsets = PartitionOffsets { start: None, diverged_at: Some(4_990), ..scene.offsets(0..4_990) };
    scene.observe_offsets(10, 10, offsets);
    scene.observe_ahead(20, 5_020..5_020, 0);
    assert_eq!(scene.audit.suspects(), [(0, 4_990..5_020)]);
}
