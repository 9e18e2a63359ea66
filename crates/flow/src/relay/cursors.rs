//! Remembers where the events of each topic and key start in a shard, so that a backlog is scanned only once.

use std::collections::{BTreeMap, BTreeSet};

use super::round::Round;

/// The topics that a round may send.
#[derive(Debug)]
pub(super) struct Scope<'a> {
    listed: BTreeSet<&'a str>,
    is_isolated: bool,
}

impl<'a> Scope<'a> {
    pub(super) fn of(round: &'a Round) -> Self {
        Self { listed: round.topics.iter().map(String::as_str).collect(), is_isolated: round.is_isolated }
    }

    pub(super) fn contains(&self, topic: &str) -> bool {
        self.listed.contains(topic) == self.is_isolated
    }
}

/// Whether a topic or key has had its share in the current cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ShareState {
    #[default]
    Pending,
    /// It has its share in this round.
    Current,
    Served,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Cursor {
    /// No event has a lower id, or can still commit with one.
    pub(super) id: i64,
    pub(super) share: ShareState,
    /// How many rows a read that starts here is likely to use.
    pub(super) width: u16,
    /// Whether its first event waits for a retry.
    pub(super) is_blocked: bool,
}

impl Cursor {
    fn at(id: i64) -> Self {
        Self { id, share: ShareState::Pending, width: u16::MAX, is_blocked: false }
    }
}

#[derive(Debug)]
pub(super) struct TopicCursors {
    /// Applies to the keys that have no cursor of their own.
    pub(super) others: Cursor,
    pub(super) keys: BTreeMap<Vec<u8>, Cursor>,
}

impl TopicCursors {
    pub(super) fn key(&mut self, key: &[u8]) -> &mut Cursor {
        self.keys.entry(key.to_owned()).or_insert(Cursor::at(self.others.id))
    }

    pub(super) fn all(&mut self) -> impl Iterator<Item = &mut Cursor> {
        self.keys.values_mut().chain([&mut self.others])
    }
}

/// The cursors of one shard. An event's cursor is that of its key, or else of its topic, or else `others`.
#[derive(Debug, Default)]
pub(super) struct ShardCursors {
    others: i64,
    topics: BTreeMap<String, TopicCursors>,
    /// The id at which the last read with events ended.
    pub(super) last_read: i64,
}

impl ShardCursors {
    pub(super) fn topic(&mut self, name: &str) -> &mut TopicCursors {
        let others = Cursor::at(self.others);
        self.topics.entry(name.to_owned()).or_insert(TopicCursors { others, keys: BTreeMap::new() })
    }

    /// Ends the shares of the last round, drops the cursors that have caught up, and adds those of the listed topics.
    pub(super) fn prepare(&mut self, scope: &Scope<'_>) {
        self.topics.retain(|name, topic| {
            for cursor in topic.all().filter(|cursor| cursor.share == ShareState::Current) {
                cursor.share = ShareState::Served;
            }
            let is_needed =
                |cursor: &Cursor, parent| cursor.share != ShareState::Pending || cursor.id < parent;
            topic.keys.retain(|_, cursor| is_needed(cursor, topic.others.id));
            is_needed(&topic.others, self.others) || !topic.keys.is_empty() || scope.listed.contains(&**name)
        });
        for name in &scope.listed {
            self.topic(name);
        }
    }

    pub(super) fn topics(&self, scope: &Scope<'_>) -> impl Iterator<Item = (&String, &TopicCursors)> {
        self.topics.iter().filter(|(name, _)| scope.contains(name))
    }

    pub(super) fn all(&mut self, scope: &Scope<'_>) -> impl Iterator<Item = &mut Cursor> {
        self.topics.iter_mut().filter(|(name, _)| scope.contains(name)).flat_map(|(_, topic)| topic.all())
    }

    /// Lets the topics and keys in this state have another share. Returns whether there were any.
    pub(super) fn reopen(&mut self, scope: &Scope<'_>, share: ShareState) -> bool {
        let cursors = self.all(scope).filter(|cursor| cursor.share == share);
        cursors.map(|cursor| cursor.share = ShareState::Pending).count() > 0
    }

    /// Returns the lowest id that an event of the scope can have.
    pub(super) fn floor(&mut self, scope: &Scope<'_>) -> i64 {
        let others = (!scope.is_isolated).then_some(self.others);
        self.all(scope).map(|cursor| cursor.id).chain(others).min().unwrap_or(0)
    }

    /// Records that the scope has no event below `id`.
    pub(super) fn raise_floor(&mut self, scope: &Scope<'_>, id: i64) {
        for cursor in self.all(scope) {
            cursor.id = cursor.id.max(id);
        }
        if !scope.is_isolated {
            self.others = self.others.max(id);
        }
    }

    /// Returns the id and width of the lowest cursor that waits for its share.
    pub(super) fn next(&self, scope: &Scope<'_>) -> Option<(i64, u16)> {
        let topics = self.topics(scope).filter(|(_, topic)| topic.others.share == ShareState::Pending);
        let cursors = topics.flat_map(|(_, topic)| topic.keys.values().chain([&topic.others]));
        let pending = cursors.filter(|cursor| cursor.share == ShareState::Pending);
        let others = (!scope.is_isolated).then_some((self.others, u16::MAX));
        pending.map(|cursor| (cursor.id, cursor.width)).chain(others).min()
    }

    /// Moves the waiting cursors through a read that found every event of theirs below `end`. `firsts` has the topic, key
    /// and first id of the keys that it found.
    pub(super) fn advance<'a>(
        &mut self,
        scope: &Scope<'_>,
        firsts: impl Iterator<Item = (&'a str, &'a [u8], i64)>,
        end: i64,
    ) {
        let mut stops = BTreeMap::<_, i64>::new();
        for (name, key, id) in firsts {
            let topic = self.topics.get(name);
            let owner = topic.map(|topic| (name, topic.keys.contains_key(key).then_some(key)));
            stops.entry(owner).and_modify(|stop| *stop = id.min(*stop)).or_insert(id);
        }
        let stop = |owner: Option<(&str, Option<&[u8]>)>| stops.get(&owner).map_or(end, |&id| id.min(end));
        for (name, topic) in &mut self.topics {
            if !scope.contains(name) || topic.others.share != ShareState::Pending {
                continue;
            }
            topic.others.id = topic.others.id.max(stop(Some((name, None))));
            for (key, cursor) in
                topic.keys.iter_mut().filter(|(_, cursor)| cursor.share == ShareState::Pending)
            {
                cursor.id = cursor.id.max(stop(Some((name, Some(key)))));
            }
        }
        if !scope.is_isolated {
            self.others = self.others.max(stop(None));
        }
    }
}
