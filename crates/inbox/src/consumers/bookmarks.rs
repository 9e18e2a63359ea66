//! Keeps the bookmarks and catch-up times of a queue's groups in one column.
//!
//! A line has a bookmark, a catch-up time, the time of the last report, the start of the server run if it is known, and a
//! group, separated by tabs. The first two are empty until they are known. A replaced group's line lacks all times.

use super::queues::{Queue, UNREAD_AFTER};
use crate::keys::ProcessedAt;

/// Bounds the bookmarks that replaced groups leave behind.
const MAX_REPLACED: usize = 64;

/// The groups of a queue, latest bookmark first.
#[derive(Default)]
pub(super) struct Groups(Vec<Group>);

#[derive(Default)]
struct Group {
    name: String,
    bookmark: String,
    caught_up_at: Option<i32>,
    /// `None` once it is replaced.
    seen_at: Option<i32>,
    /// The run of the server on which it was last opened.
    started_ms: Option<i64>,
}

impl Groups {
    pub fn of(queue: &Queue) -> Self {
        match (queue.bookmark.as_deref().unwrap_or_default(), &queue.group) {
            // Releases up to 0.1.2 stored only one group's bookmark, whose last word ends at a space.
            (bookmark, Some(name)) if !bookmark.contains('\t') => Self(vec![Group {
                name: name.clone(),
                bookmark: if bookmark.is_empty() { String::new() } else { format!("{bookmark} ") },
                caught_up_at: queue.caught_up_at.map(|time| time.0),
                seen_at: Some(queue.seen_at.0),
                started_ms: None,
            }]),
            (lines, _) => Self::parse(lines),
        }
    }

    fn parse(lines: &str) -> Self {
        let groups = lines.lines().filter_map(|line| {
            let mut fields = line.split('\t');
            let (bookmark, name) = (fields.next()?.to_owned(), fields.next_back()?.to_owned());
            let mut time = || fields.next()?.parse::<i32>().ok();
            let (caught_up_at, seen_at) = (time(), time());
            let started_ms = fields.next().and_then(|field| field.parse().ok());
            Some(Group { name, bookmark, caught_up_at, seen_at, started_ms })
        });
        Self(groups.collect())
    }

    /// Records a group's report. A new bookmark goes first, so that the limit on replaced groups drops the oldest.
    pub fn report(
        &mut self,
        name: &str,
        bookmark: Option<String>,
        caught_up_at: Option<i32>,
        now: ProcessedAt,
    ) {
        let index = self.0.iter().position(|group| group.name == name).unwrap_or(self.0.len());
        if index == self.0.len() {
            self.0.push(Group { name: name.to_owned(), ..Group::default() });
        }
        let group = &mut self.0[index];
        (group.caught_up_at, group.seen_at) = (caught_up_at.or(group.caught_up_at), Some(now.0));
        if let Some(bookmark) = bookmark {
            group.bookmark = bookmark;
            self.0[..=index].rotate_right(1);
        }
    }

    /// Records the server run on which a group was opened. Returns whether no current group still relies on another.
    pub fn move_to_run(&mut self, name: &str, started_ms: Option<i64>) -> bool {
        self.0.iter_mut().filter(|group| group.name == name).for_each(|group| group.started_ms = started_ms);
        let mut current = self.0.iter().filter(|group| group.seen_at.is_some() && group.started_ms.is_some());
        current.all(|group| group.started_ms == started_ms)
    }

    /// Marks these groups as replaced, unless workers still read them and so need their keys.
    pub fn replace(&mut self, names: &[String], now: ProcessedAt) {
        let mut replaced = 0;
        self.0.retain_mut(|group| {
            group.seen_at.take_if(|time| names.contains(&group.name) && *time <= now.before(UNREAD_AFTER).0);
            replaced += usize::from(group.seen_at.is_none());
            group.seen_at.is_some() || replaced <= MAX_REPLACED
        });
    }

    /// Returns the earliest catch-up time of all current groups, or `None` if one is unknown.
    pub fn slowest(&self) -> Option<i32> {
        self.0.iter().filter(|group| group.seen_at.is_some()).map(|group| group.caught_up_at).min().flatten()
    }

    pub fn encode(&self) -> String {
        let lines = self.0.iter().map(|Group { name, bookmark, caught_up_at, seen_at, started_ms }| {
            let caught_up_at = caught_up_at.map_or_default(|time| time.to_string());
            let run = started_ms.map_or_default(|time| format!("{time}\t"));
            let times = seen_at.map_or_default(|seen_at| format!("{caught_up_at}\t{seen_at}\t{run}"));
            format!("{bookmark}\t{times}{name}")
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

#[cfg(test)]
mod tests {
    use handstamp_flow::queue::ServerRun;

    use super::{Groups, ProcessedAt, Queue};

    #[test]
    fn a_group_replaces_only_its_own_bookmark() {
        let mut groups = Groups::parse("b\t2\t3\tus\na\t1\t3\teu");
        groups.report("eu", Some("c".into()), None, ProcessedAt(9));
        assert_eq!(groups.encode(), "c\t1\t9\teu\nb\t2\t3\tus");
    }

    #[test]
    fn a_queue_is_on_a_new_run_only_once_each_group_has_gone_back() {
        let mut groups = Groups::parse("b\t2\t3\t70\tus\na\t1\t3\t70\teu\nc\told");
        assert!(!groups.move_to_run("eu", Some(80)));
        assert!(Groups::parse(&groups.encode()).move_to_run("us", Some(80)));
    }

    #[test]
    fn the_slowest_group_sets_the_catch_up_time_even_without_a_bookmark() {
        for (other, expected) in [(None, None), (Some(2), Some(2)), (Some(9), Some(5))] {
            let mut groups = Groups::parse("a\t5\t6\teu");
            groups.report("us", None, other, ProcessedAt(9));
            assert_eq!(Groups::parse(&groups.encode()).slowest(), expected);
        }
    }

    #[test]
    fn a_replaced_group_counts_until_its_workers_have_stopped() {
        let mut groups = Groups::parse("b\t5\t6\teu\na\t1\t6\told");
        for (now, expected) in [(305, 1), (306, 5)] {
            groups.replace(&["old".to_owned()], ProcessedAt(now));
            assert_eq!(groups.slowest(), Some(expected));
        }
        assert_eq!(groups.encode(), "b\t5\t6\teu\na\told");
    }

    #[test]
    fn the_group_of_an_older_release_keeps_its_bookmark_and_its_time() {
        let mut groups = Groups::of(&Queue {
            source: String::new(),
            added_at: ProcessedAt(0),
            seen_at: ProcessedAt(3),
            caught_up_at: Some(ProcessedAt(2)),
            window_seconds: None,
            warnings: Vec::new(),
            server: None,
            group: Some("eu".into()),
            bookmark: Some("a".into()),
            prefetch: None,
            backlog: None,
            server_run: ServerRun::default(),
        });
        groups.report("us", None, Some(8), ProcessedAt(9));
        assert_eq!(groups.encode(), "a \t2\t3\teu\n\t8\t9\tus");
    }
}
