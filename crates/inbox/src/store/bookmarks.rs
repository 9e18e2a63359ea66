//! Keeps the bookmarks and catch-up times of a queue's groups in one column.
//!
//! A line has a bookmark, a time and a group, separated by tabs. The time is empty until the group has caught up, and a
//! replaced group's line lacks that field.

/// Bounds the bookmarks that renamed groups leave behind.
const MAX_BOOKMARKS: usize = 64;

/// What a worker reports about its group.
pub(super) struct GroupReport<'a> {
    pub group: &'a str,
    pub replaced: &'a [String],
    pub caught_up_at: Option<i32>,
}

struct GroupLine<'a> {
    bookmark: &'a str,
    time: Option<&'a str>,
    group: &'a str,
}

impl GroupReport<'_> {
    /// Puts the group's line before the others. An older release reads only the start of the text.
    pub fn merge(&self, bookmark: &str, stored: &str) -> String {
        let (own, others): (Vec<_>, Vec<_>) =
            self.parse(stored).into_iter().partition(|line| line.group == self.group);
        let reported = self.caught_up_at.map(|time| time.to_string());
        let time = reported.as_deref().or_else(|| own.first()?.time).unwrap_or_default();
        let mut lines = vec![[bookmark, time, self.group].join("\t")];
        lines.extend(others.iter().take(MAX_BOOKMARKS - 1).map(|line| match line.time {
            Some(time) => [line.bookmark, time, line.group].join("\t"),
            None => [line.bookmark, line.group].join("\t"),
        }));
        lines.join("\n")
    }

    /// Returns the earliest catch-up time of all groups, or `None` if one is unknown.
    pub fn slowest(&self, stored: &str) -> Option<i32> {
        self.parse(stored)
            .into_iter()
            .filter(|line| line.group != self.group)
            .filter_map(|line| line.time)
            .try_fold(self.caught_up_at?, |earliest, time| Some(earliest.min(time.parse::<i32>().ok()?)))
    }

    fn parse<'s>(&self, stored: &'s str) -> Vec<GroupLine<'s>> {
        let lines = stored.lines().filter_map(|line| {
            let mut fields = line.split('\t');
            let (bookmark, group) = (fields.next()?, fields.next_back()?);
            let is_replaced = self.replaced.iter().any(|name| name == group);
            Some(GroupLine { bookmark, time: fields.next().filter(|_| !is_replaced), group })
        });
        lines.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::GroupReport;

    fn report(group: &str, caught_up_at: Option<i32>) -> GroupReport<'_> {
        GroupReport { group, replaced: &[], caught_up_at }
    }

    #[test]
    fn a_group_replaces_only_its_own_bookmark() {
        assert_eq!(report("eu", None).merge("a", "of an older release"), "a\t\teu");
        assert_eq!(report("eu", None).merge("c", "b\t2\tus\na\t1\teu"), "c\t1\teu\nb\t2\tus");
    }

    #[test]
    fn the_slowest_group_sets_the_catch_up_time() {
        for (other, expected) in [(None, None), (Some(2), Some(2)), (Some(9), Some(5))] {
            let stored = report("us", other).merge("b", "a\t1\teu");
            assert_eq!(report("eu", Some(5)).slowest(&stored), expected);
        }
    }

    #[test]
    fn a_replaced_group_holds_back_no_other() {
        let replaced = ["old".to_owned()];
        let successor = GroupReport { group: "eu", replaced: &replaced, caught_up_at: Some(5) };
        let stored = successor.merge("b", "a\t1\told");
        assert_eq!(stored, "b\t5\teu\na\told");
        assert_eq!(report("us", Some(9)).slowest(&stored), Some(5));
    }
}
