//! The librdkafka calls that rdkafka has no safe wrapper for.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;
use std::time::{Duration, UNIX_EPOCH};

use rdkafka::client::Client;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext};
use rdkafka::error::{RDKafkaErrorCode, RDKafkaErrorCode::OperationTimedOut};
use rdkafka::message::BorrowedMessage;
use rdkafka::{ClientContext, TopicPartitionList};
use rdkafka_sys as sys;
use rdkafka_sys::rd_kafka_admin_op_t::{
    RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS, RD_KAFKA_ADMIN_OP_DESCRIBETOPICS,
};
use rdkafka_sys::rd_kafka_resp_err_t::{RD_KAFKA_RESP_ERR__NOENT, RD_KAFKA_RESP_ERR_NO_ERROR};
use uuid::Uuid;

use super::OAuthToken;

/// A private queue for the responses to this module's requests.
struct Queue(*mut sys::rd_kafka_queue_t);

impl Queue {
    fn new<C: ConsumerContext>(consumer: &BaseConsumer<C>) -> Self {
        // SAFETY: the client outlives the queue, which never leaves the function that made it.
        Self(unsafe { sys::rd_kafka_queue_new(consumer.client().native_ptr()) })
    }

    fn poll(&self, timeout: Duration) -> Option<Event> {
        let timeout = c_int::try_from(timeout.as_millis()).unwrap_or(c_int::MAX);
        // SAFETY: the queue is alive; a null event means that the limit passed.
        let event = unsafe { sys::rd_kafka_queue_poll(self.0, timeout) };
        (!event.is_null()).then_some(Event(event))
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        // SAFETY: made by `rd_kafka_queue_new`, destroyed once. librdkafka keeps its own reference
        // for a request still under way.
        unsafe { sys::rd_kafka_queue_destroy(self.0) }
    }
}

struct Event(*mut sys::rd_kafka_event_t);

impl Event {
    fn error(&self) -> Result<(), RDKafkaErrorCode> {
        // SAFETY: the event is alive.
        match unsafe { sys::rd_kafka_event_error(self.0) } {
            RD_KAFKA_RESP_ERR_NO_ERROR => Ok(()),
            code => Err(code.into()),
        }
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: returned by `rd_kafka_queue_poll`, destroyed once.
        unsafe { sys::rd_kafka_event_destroy(self.0) }
    }
}

/// Re-adds the bootstrap brokers to a client.
///
/// A cluster whose brokers are all fenced briefly advertises none. librdkafka then forgets every broker, including the
/// bootstrap brokers, and never reconnects (as of 2.16, <https://github.com/confluentinc/librdkafka/issues/5301>).
///
/// Known brokers are unaffected. Each call permanently uses a few bytes, so call this only while no broker responds.
pub(super) fn add_brokers<C: ClientContext>(client: &Client<C>, brokers: &str) {
    let Ok(brokers) = CString::new(brokers) else { return };
    // SAFETY: the client is alive, and the list is copied.
    unsafe { sys::rd_kafka_brokers_add(client.native_ptr(), brokers.as_ptr()) };
}

/// Injects a fatal error of the kind that an idempotent producer raises.
#[cfg(test)]
pub(super) fn inject_fatal_error<C: ClientContext>(client: &Client<C>) {
    let code = sys::rd_kafka_resp_err_t::RD_KAFKA_RESP_ERR_OUT_OF_ORDER_SEQUENCE_NUMBER;
    // SAFETY: the client is alive, and the text is copied.
    unsafe { sys::rd_kafka_test_fatal_error(client.native_ptr(), code, c"for a test".as_ptr()) };
}

/// Attaches a partition's queue to the consumer queue, or detaches it to hold back its records.
///
/// Pausing a partition drops its fetched records, and resuming does not wake the fetch thread, which can idle for up to
/// a second (as of librdkafka 2.16). A detached queue stays full and delivers as soon as it is reattached.
pub(super) fn deliver<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    topic: &str,
    partition: i32,
    deliver: bool,
) {
    let (client, Ok(topic)) = (consumer.client().native_ptr(), CString::new(topic)) else { return };
    // SAFETY: the client and the name are alive. We own both queue references and release each once; librdkafka holds
    // its own references.
    unsafe {
        let own = sys::rd_kafka_queue_get_partition(client, topic.as_ptr(), partition);
        let all = sys::rd_kafka_queue_get_consumer(client);
        if !own.is_null() && !all.is_null() {
            sys::rd_kafka_queue_forward(own, if deliver { all } else { ptr::null_mut() });
        }
        for queue in [own, all] {
            if !queue.is_null() {
                sys::rd_kafka_queue_destroy(queue);
            }
        }
    }
}

/// Returns a partition's end offset as cached from the last fetch. Sends no request.
pub(super) fn known_end<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    topic: &str,
    partition: i32,
) -> Option<i64> {
    let topic = CString::new(topic).ok()?;
    let (mut low, mut high) = (0, 0);
    // SAFETY: client, name and both numbers are alive.
    let code = unsafe {
        let client = consumer.client().native_ptr();
        sys::rd_kafka_get_watermark_offsets(client, topic.as_ptr(), partition, &raw mut low, &raw mut high)
    };
    // The offset is negative while it is unknown.
    (code == RD_KAFKA_RESP_ERR_NO_ERROR && high >= 0).then_some(high)
}

/// Destroys a client after a fatal error, without leaving its group, which no longer relies on it.
///
/// librdkafka 2.16 then refuses a close, and skips it only for a static member or with KIP-848. Any other client would
/// never end, while one of its threads spins. This function blocks until the client's threads exit. It leaks the context,
/// which callbacks may still be using.
pub(super) fn abandon<C: ConsumerContext>(consumer: BaseConsumer<C>) {
    let client = consumer.client().native_ptr();
    // Dropping it would close it.
    std::mem::forget(consumer);
    // SAFETY: the client is alive, this was the only handle, and it is destroyed once.
    unsafe { sys::rd_kafka_destroy_flags(client, sys::RD_KAFKA_DESTROY_F_NO_CONSUMER_CLOSE) }
}

/// Commits offsets and waits at most `timeout` for the answer.
///
/// rdkafka's synchronous commit has no timeout and can block for minutes on a frozen broker. Its asynchronous commit
/// never reports the outcome.
pub(super) fn commit<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    offsets: &TopicPartitionList,
    timeout: Duration,
) -> Result<(), RDKafkaErrorCode> {
    let queue = Queue::new(consumer);
    // SAFETY: client, list and queue are alive; librdkafka copies the list; there is no callback.
    let code = unsafe {
        sys::rd_kafka_commit_queue(
            consumer.client().native_ptr(),
            offsets.ptr(),
            queue.0,
            None,
            ptr::null_mut::<c_void>(),
        )
    };
    if code != RD_KAFKA_RESP_ERR_NO_ERROR {
        return Err(code.into());
    }
    queue.poll(timeout).map_or(Err(OperationTimedOut), |event| event.error())
}

/// Returns the topics' ids in order. An id is nil if the broker does not support topic ids.
///
/// A changed id is the only sign that a topic was deleted and recreated.
pub(super) fn topic_ids<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    topics: &[&str],
    timeout: Duration,
) -> Result<Vec<Result<Uuid, RDKafkaErrorCode>>, RDKafkaErrorCode> {
    // Any broker knows the ids. By default the request goes to the controller, which the mock cluster lacks.
    let metadata = consumer
        .fetch_metadata(topics.first().copied(), timeout)
        .map_err(|error| error.rdkafka_error_code().unwrap_or(OperationTimedOut))?;
    let names: Vec<CString> = topics.iter().filter_map(|topic| CString::new(*topic).ok()).collect();
    let mut pointers: Vec<*const c_char> = names.iter().map(|name| name.as_ptr()).collect();
    let queue = Queue::new(consumer);
    // SAFETY: the names live until the end of the function; the request copies the collection and the
    // options, which are destroyed right after. A broker id that is refused leaves the default.
    unsafe {
        let client = consumer.client().native_ptr();
        let options = sys::rd_kafka_AdminOptions_new(client, RD_KAFKA_ADMIN_OP_DESCRIBETOPICS);
        sys::rd_kafka_AdminOptions_set_broker(options, metadata.orig_broker_id(), ptr::null_mut(), 0);
        let collection = sys::rd_kafka_TopicCollection_of_topic_names(pointers.as_mut_ptr(), pointers.len());
        sys::rd_kafka_DescribeTopics(client, collection, options, queue.0);
        sys::rd_kafka_TopicCollection_destroy(collection);
        sys::rd_kafka_AdminOptions_destroy(options);
    }
    let event = queue.poll(timeout).ok_or(OperationTimedOut)?;
    event.error()?;
    // SAFETY: the result and its descriptions live as long as the event.
    unsafe {
        let result = sys::rd_kafka_event_DescribeTopics_result(event.0);
        if result.is_null() {
            return Err(RDKafkaErrorCode::BadMessage);
        }
        let mut count = 0;
        let descriptions = sys::rd_kafka_DescribeTopics_result_topics(result, &raw mut count);
        let descriptions = (0..count).map(|index| *descriptions.add(index));
        Ok(descriptions.map(|description| topic_id(description)).collect())
    }
}

/// # Safety
/// The description must be alive.
unsafe fn topic_id(description: *const sys::rd_kafka_TopicDescription_t) -> Result<Uuid, RDKafkaErrorCode> {
    // SAFETY: the caller guarantees that the description is alive. An absent error is null or has the code "no error".
    unsafe {
        let error = sys::rd_kafka_TopicDescription_error(description);
        if !error.is_null() {
            let code = sys::rd_kafka_error_code(error);
            if code != RD_KAFKA_RESP_ERR_NO_ERROR {
                return Err(code.into());
            }
        }
        let id = sys::rd_kafka_TopicDescription_topic_id(description);
        if id.is_null() {
            return Ok(Uuid::nil());
        }
        let high = sys::rd_kafka_Uuid_most_significant_bits(id).cast_unsigned();
        let low = sys::rd_kafka_Uuid_least_significant_bits(id).cast_unsigned();
        Ok(Uuid::from_u64_pair(high, low))
    }
}

/// Calls `each` with every header's name and value, as bytes.
///
/// rdkafka's accessor panics on a name that is not UTF-8, and treats unreadable headers as absent. A name is truncated
/// at its first NUL byte, because librdkafka does not report its length.
pub(super) fn for_each_header(
    message: &BorrowedMessage<'_>,
    mut each: impl FnMut(&[u8], Option<&[u8]>),
) -> Result<(), RDKafkaErrorCode> {
    let mut headers = ptr::null_mut();
    // SAFETY: the message is alive for the whole function, and the headers belong to it.
    let code = unsafe { sys::rd_kafka_message_headers(message.ptr(), &raw mut headers) };
    match code {
        RD_KAFKA_RESP_ERR_NO_ERROR => {}
        RD_KAFKA_RESP_ERR__NOENT => return Ok(()),
        code => return Err(code.into()),
    }
    for index in 0.. {
        let (mut name, mut value, mut size) = (ptr::null(), ptr::null(), 0);
        // SAFETY: as above; an index past the end answers NOENT and touches nothing.
        let code = unsafe {
            sys::rd_kafka_header_get_all(headers, index, &raw mut name, &raw mut value, &raw mut size)
        };
        if code != RD_KAFKA_RESP_ERR_NO_ERROR {
            break;
        }
        // SAFETY: the name ends with NUL; a value that is not null has `size` bytes.
        let (name, value) = unsafe {
            let value = (!value.is_null()).then(|| std::slice::from_raw_parts(value.cast::<u8>(), size));
            (CStr::from_ptr(name).to_bytes(), value)
        };
        each(name, value);
    }
    Ok(())
}

/// Returns the epoch of the leader that appended a record, or -1.
pub(super) fn leader_epoch(message: &BorrowedMessage<'_>) -> i32 {
    // SAFETY: the message is alive.
    unsafe { sys::rd_kafka_message_leader_epoch(message.ptr()) }
}

/// Returns the leader epochs of a list's elements, in order. An unknown one is -1.
pub(super) fn leader_epochs(list: &TopicPartitionList) -> impl Iterator<Item = i32> {
    // SAFETY: the list is borrowed, and the index is in bounds.
    (0..list.count()).map(|index| unsafe {
        sys::rd_kafka_topic_partition_get_leader_epoch((*list.ptr()).elems.add(index))
    })
}

/// Sets the leader epochs of a list's elements, in order.
pub(super) fn set_leader_epochs(list: &mut TopicPartitionList, epochs: impl IntoIterator<Item = i32>) {
    for (index, epoch) in (0..list.count()).zip(epochs) {
        // SAFETY: the list is borrowed exclusively, and the index is in bounds.
        unsafe { sys::rd_kafka_topic_partition_set_leader_epoch((*list.ptr()).elems.add(index), epoch) }
    }
}

/// Sets the OAUTHBEARER token that a client uses from its next authentication on.
pub(super) fn set_token<C: ClientContext>(client: &Client<C>, token: &OAuthToken) {
    // `OAuthToken::check` has ruled out NUL bytes.
    let text = |text: &String| CString::new(text.as_str()).unwrap_or_default();
    let value = text(&token.value);
    let extensions: Vec<_> =
        token.extensions.iter().flat_map(|(name, value)| [text(name), text(value)]).collect();
    let mut pointers: Vec<_> = extensions.iter().map(|text| text.as_ptr()).collect();
    let expires_at = token.expires_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    // librdkafka converts it to microseconds, which must not overflow.
    let expires_at = i64::try_from(expires_at.as_micros()).unwrap_or(i64::MAX) / 1000;
    // SAFETY: the client and all strings are alive, and the strings are copied. No error text is written to a buffer of
    // size 0.
    let code = unsafe {
        sys::rd_kafka_oauthbearer_set_token(
            client.native_ptr(),
            value.as_ptr(),
            expires_at,
            // The principal is only logged: the broker derives its own from the token.
            c"handstamp".as_ptr(),
            pointers.as_mut_ptr(),
            pointers.len(),
            ptr::null_mut(),
            0,
        )
    };
    if code != RD_KAFKA_RESP_ERR_NO_ERROR {
        set_token_failure(client, "the token expired before it was refreshed");
    }
}

/// Makes a client report that it has no valid OAUTHBEARER token.
pub(super) fn set_token_failure<C: ClientContext>(client: &Client<C>, reason: &str) {
    let reason = CString::new(reason.replace('\0', "")).unwrap_or_default();
    // SAFETY: the client is alive, and the text is copied.
    unsafe { sys::rd_kafka_oauthbearer_set_token_failure(client.native_ptr(), reason.as_ptr()) };
}

/// Returns the state and member count of a group. rdkafka's `fetch_group_list` reports KIP-848 groups as dead.
pub(super) fn describe_group<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    group: &str,
    timeout: Duration,
) -> Result<(String, usize), RDKafkaErrorCode> {
    // SAFETY: the description is alive. State names are static strings.
    read_group(consumer, group, timeout, |description| unsafe {
        let state = sys::rd_kafka_ConsumerGroupDescription_state(description);
        let state = CStr::from_ptr(sys::rd_kafka_consumer_group_state_name(state));
        (
            state.to_string_lossy().into_owned(),
            sys::rd_kafka_ConsumerGroupDescription_member_count(description),
        )
    })
}

/// Returns the partitions that a group's members have, or `None` while it rebalances.
pub(super) fn group_assignment<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    group: &str,
    timeout: Duration,
) -> Result<Option<BTreeSet<(String, i32)>>, RDKafkaErrorCode> {
    // SAFETY: members and their assignments live as long as the description, and every index is in bounds.
    read_group(consumer, group, timeout, |description| unsafe {
        let count = sys::rd_kafka_ConsumerGroupDescription_member_count(description);
        let is_stable = sys::rd_kafka_ConsumerGroupDescription_state(description)
            == sys::rd_kafka_consumer_group_state_t::RD_KAFKA_CONSUMER_GROUP_STATE_STABLE;
        let members =
            (0..count).map(|index| sys::rd_kafka_ConsumerGroupDescription_member(description, index));
        let assigned =
            members.filter_map(|member| partitions(sys::rd_kafka_MemberDescription_assignment(member)));
        (is_stable || count == 0).then(|| assigned.flatten().collect())
    })
}

/// Returns the partitions that the broker expects a member to read, or `None` if it is not in this KIP-848 group.
pub(super) fn member_assignment<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    group: &str,
    id: &CStr,
    timeout: Duration,
) -> Result<Option<BTreeSet<(String, i32)>>, RDKafkaErrorCode> {
    // SAFETY: members, their ids and assignments live as long as the description, and every index is in bounds.
    read_group(consumer, group, timeout, |description| unsafe {
        let member = (0..sys::rd_kafka_ConsumerGroupDescription_member_count(description))
            .map(|index| sys::rd_kafka_ConsumerGroupDescription_member(description, index))
            .find(|&member| CStr::from_ptr(sys::rd_kafka_MemberDescription_consumer_id(member)) == id)?;
        // The assignment includes partitions that are being revoked, and the target those that are not yet released.
        let assigned = partitions(sys::rd_kafka_MemberDescription_assignment(member))?;
        let target = partitions(sys::rd_kafka_MemberDescription_target_assignment(member))?;
        Some(&assigned & &target)
    })
}

/// # Safety
/// The assignment must be null or alive.
unsafe fn partitions(assignment: *const sys::rd_kafka_MemberAssignment_t) -> Option<BTreeSet<(String, i32)>> {
    // SAFETY: the list and its names live as long as the assignment, and every index is in bounds.
    unsafe {
        let list = sys::rd_kafka_MemberAssignment_partitions(assignment.as_ref()?).as_ref()?;
        let elements = (0..usize::try_from(list.cnt).ok()?).map(|index| &*list.elems.add(index));
        let named = elements.filter(|element| !element.topic.is_null());
        Some(
            named
                .map(|element| {
                    (CStr::from_ptr(element.topic).to_string_lossy().into_owned(), element.partition)
                })
                .collect(),
        )
    }
}

pub(super) fn member_id<C: ConsumerContext>(consumer: &BaseConsumer<C>) -> Option<CString> {
    let client = consumer.client().native_ptr();
    // SAFETY: the client is alive. An id that is not null is a string that we own, and free once.
    unsafe {
        let id = sys::rd_kafka_memberid(client);
        (!id.is_null()).then(|| {
            let copy = CStr::from_ptr(id).to_owned();
            sys::rd_kafka_mem_free(client, id.cast());
            copy
        })
    }
}

/// Calls `read` with the broker's description of a group, which is alive for that call.
///
/// Drop the client after a timeout. If the request expires while the coordinator is down, librdkafka 2.16 frees it twice
/// when the coordinator returns, so the request is given an hour.
fn read_group<C: ConsumerContext, T>(
    consumer: &BaseConsumer<C>,
    group: &str,
    timeout: Duration,
    read: impl FnOnce(*const sys::rd_kafka_ConsumerGroupDescription_t) -> T,
) -> Result<T, RDKafkaErrorCode> {
    let group = CString::new(group).map_err(|_| RDKafkaErrorCode::InvalidGroupId)?;
    let (client, mut groups) = (consumer.client().native_ptr(), [group.as_ptr()]);
    let queue = Queue::new(consumer);
    // SAFETY: the client, the name and the queue are alive. The request copies the name and the options.
    unsafe {
        let options = sys::rd_kafka_AdminOptions_new(client, RD_KAFKA_ADMIN_OP_DESCRIBECONSUMERGROUPS);
        sys::rd_kafka_AdminOptions_set_request_timeout(options, 3_600_000, ptr::null_mut(), 0);
        sys::rd_kafka_DescribeConsumerGroups(client, groups.as_mut_ptr(), 1, options, queue.0);
        sys::rd_kafka_AdminOptions_destroy(options);
    }
    let event = queue.poll(timeout).ok_or(OperationTimedOut)?;
    event.error()?;
    // SAFETY: the result and its descriptions live as long as the event.
    unsafe {
        let result = sys::rd_kafka_event_DescribeConsumerGroups_result(event.0);
        if result.is_null() {
            return Err(RDKafkaErrorCode::BadMessage);
        }
        let mut count = 0;
        let descriptions = sys::rd_kafka_DescribeConsumerGroups_result_groups(result, &raw mut count);
        if count == 0 {
            return Err(RDKafkaErrorCode::BadMessage);
        }
        let error = sys::rd_kafka_ConsumerGroupDescription_error(*descriptions);
        if !error.is_null() && sys::rd_kafka_error_code(error) != RD_KAFKA_RESP_ERR_NO_ERROR {
            return Err(sys::rd_kafka_error_code(error).into());
        }
        Ok(read(*descriptions))
    }
}
