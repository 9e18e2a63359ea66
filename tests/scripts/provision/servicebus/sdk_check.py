"""Checks the fake against Microsoft's Python SDK. This proves the wire format, not Azure's behaviour.

`tests/external/brokers/run service_bus` runs it with the variables that `tests/services` exports.
"""

import os
import threading
import time
import unittest
import uuid
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlsplit

from azure.core.credentials import AccessToken
from azure.core.exceptions import ClientAuthenticationError
from azure.core.pipeline.transport._requests_basic import RequestsTransport
from azure.servicebus import (
    NEXT_AVAILABLE_SESSION,
    ServiceBusClient,
    ServiceBusMessage,
    ServiceBusReceiver,
    ServiceBusSubQueue,
)
from azure.servicebus.exceptions import (
    MessageLockLostError,
    OperationTimeoutError,
    ServiceBusError,
    SessionCannotBeLockedError,
)
from azure.servicebus.management import ServiceBusAdministrationClient

CONNECTION_STRING = os.environ["SERVICE_BUS_CONNECTION_STRING"]
AMQP_ADDRESS = urlsplit(CONNECTION_STRING.split(";")[0].removeprefix("Endpoint=")).netloc
MANAGEMENT_ADDRESS = urlsplit(os.environ["SERVICE_BUS_MANAGEMENT_URL"]).netloc
# The seconds to wait for a message that must arrive.
PATIENCE = 30


class PlainTransport(RequestsTransport):
    """Sends the administration client's requests without TLS, which it has no option for."""

    def send(self, request: Any, **options: Any) -> Any:
        request.url = request.url.replace("https://", "http://", 1)
        return super().send(request, **options)


class BearerCredential:
    def get_token(self, *_scopes: str, **_options: Any) -> AccessToken:
        return AccessToken("dummy", int(time.time()) + 3600)


def administration(connection_string: str = CONNECTION_STRING) -> ServiceBusAdministrationClient:
    return ServiceBusAdministrationClient.from_connection_string(
        connection_string.replace(AMQP_ADDRESS, MANAGEMENT_ADDRESS),
        transport=PlainTransport(use_env_settings=False),
        retry_total=0,
    )


def texts(messages: Iterable[ServiceBusMessage]) -> list[str]:
    return [str(message) for message in messages]


class FakeTest(unittest.TestCase):
    def setUp(self) -> None:
        self.admin = administration()
        self.client = ServiceBusClient.from_connection_string(CONNECTION_STRING, retry_total=0)
        self.name = f"sdk-{uuid.uuid4().hex}"
        self.addCleanup(self.admin.close)
        self.addCleanup(self.client.close)

    def create_queue(self, lock_seconds: int = 30, limit: int = 3, sessions: bool = False) -> None:
        lock = timedelta(seconds=lock_seconds)
        self.admin.create_queue(self.name, lock_duration=lock, max_delivery_count=limit, requires_session=sessions)
        self.addCleanup(self.admin.delete_queue, self.name)

    def send(self, *messages: ServiceBusMessage) -> None:
        with self.client.get_queue_sender(self.name) as sender:
            sender.send_messages(list(messages))

    def receiver(self, **options: Any) -> ServiceBusReceiver:
        return self.client.get_queue_receiver(self.name, **options)

    def test_settings_are_read_back(self) -> None:
        self.create_queue(lock_seconds=7, limit=4, sessions=True)
        queue = self.admin.get_queue(self.name)
        self.assertEqual(queue.lock_duration, timedelta(seconds=7))
        self.assertEqual((queue.max_delivery_count, queue.requires_session), (4, True))

    def test_settings_need_the_manage_right(self) -> None:
        self.create_queue()
        with self.assertRaises(ClientAuthenticationError):
            administration(CONNECTION_STRING.replace("KeyName=test", "KeyName=listen")).get_queue(self.name)

    def test_a_completed_message_is_gone(self) -> None:
        self.create_queue(lock_seconds=3)
        self.send(ServiceBusMessage(b"\0\xff", message_id="e1", application_properties={"event_id": "7"}))
        with self.receiver() as receiver:
            self.assertEqual(receiver.peek_messages(1)[0].message_id, "e1")
            [message] = receiver.receive_messages(5, PATIENCE)
            self.assertEqual(b"".join(message.body), b"\0\xff")
            self.assertEqual(message.application_properties, {b"event_id": b"7"})
            self.assertEqual((message.delivery_count, message.sequence_number), (0, 1))
            self.assertFalse(receiver.receive_messages(1, 0.5))
            receiver.complete_message(message)
            self.assertFalse(receiver.receive_messages(1, 3.5))

    def test_renewal_keeps_a_lock(self) -> None:
        self.create_queue(lock_seconds=2)
        self.send(ServiceBusMessage("a"))
        with self.receiver() as receiver, self.receiver() as other:
            [message] = receiver.receive_messages(1, PATIENCE)
            for _ in range(7):
                before = message.locked_until_utc
                assert before is not None
                self.assertFalse(other.receive_messages(1, 0.7))
                self.assertGreater(receiver.renew_message_lock(message), before)
            receiver.complete_message(message)

    def test_an_expired_lock_is_lost_and_its_message_redelivered(self) -> None:
        self.create_queue(lock_seconds=1)
        self.send(ServiceBusMessage("a"))
        with self.receiver() as receiver, self.receiver() as other:
            [first] = receiver.receive_messages(1, PATIENCE)
            [second] = other.receive_messages(1, PATIENCE)
            self.assertEqual((second.delivery_count, second.sequence_number), (1, first.sequence_number))
            self.assertNotEqual(second.lock_token, first.lock_token)
            # Otherwise the SDK refuses by its own clock, without asking the broker.
            first._expiry = datetime.now(UTC) + timedelta(minutes=1)
            self.assertRaises(MessageLockLostError, receiver.renew_message_lock, first)
            self.assertRaises(MessageLockLostError, receiver.complete_message, first)
            other.complete_message(second)

    def test_the_delivery_limit_and_a_rejection_dead_letter(self) -> None:
        self.create_queue(limit=3)
        self.send(ServiceBusMessage("a"))
        with self.receiver() as receiver:
            for count in range(3):
                [message] = receiver.receive_messages(1, PATIENCE)
                self.assertEqual(message.delivery_count, count)
                receiver.abandon_message(message)
            self.assertFalse(receiver.receive_messages(1, 0.5))
            self.send(ServiceBusMessage("b"))
            [message] = receiver.receive_messages(1, PATIENCE)
            receiver.dead_letter_message(message, reason="mine")
        with self.receiver(sub_queue=ServiceBusSubQueue.DEAD_LETTER) as receiver:
            reasons = [message.dead_letter_reason for message in receiver.receive_messages(2, PATIENCE)]
        self.assertEqual(reasons, ["MaxDeliveryCountExceeded", "mine"])

    def test_a_session_is_exclusive_and_ordered_until_its_lock_expires(self) -> None:
        self.create_queue(lock_seconds=6, limit=5, sessions=True)
        self.send(*(ServiceBusMessage(f"A{number}", session_id="A") for number in range(3)))
        self.send(ServiceBusMessage("B0", session_id="B"))
        with self.receiver(session_id=NEXT_AVAILABLE_SESSION) as first:
            messages = first.receive_messages(3, PATIENCE)
            self.assertEqual((first.session.session_id, texts(messages)), ("A", ["A0", "A1", "A2"]))
            with self.assertRaises(SessionCannotBeLockedError), self.receiver(session_id="A"):
                pass
            with self.receiver(session_id=NEXT_AVAILABLE_SESSION) as second:
                self.assertEqual(second.session.session_id, "B")
            for _ in range(5):
                first.session.renew_lock()
                time.sleep(1.5)
            first.complete_message(messages[0])
            time.sleep(6.5)
            with self.receiver(session_id="A") as successor:
                messages = successor.receive_messages(2, PATIENCE)
                counts = [message.delivery_count for message in messages]
                self.assertEqual((texts(messages), counts), (["A1", "A2"], [1, 1]))

    def test_the_next_session_is_awaited(self) -> None:
        self.create_queue(sessions=True)
        with self.assertRaises(OperationTimeoutError), self.receiver(session_id=NEXT_AVAILABLE_SESSION, max_wait_time=2):
            pass
        sender = threading.Timer(1, self.send, [ServiceBusMessage("late", session_id="A")])
        sender.start()
        with self.receiver(session_id=NEXT_AVAILABLE_SESSION, max_wait_time=30) as receiver:
            self.assertEqual(texts(receiver.receive_messages(1, 5)), ["late"])
        sender.join()

    def test_each_subscription_gets_a_copy(self) -> None:
        self.admin.create_topic(self.name)
        self.addCleanup(self.admin.delete_topic, self.name)
        for subscription in ("one", "two"):
            self.admin.create_subscription(self.name, subscription)
        with self.client.get_topic_sender(self.name) as sender:
            sender.send_messages(ServiceBusMessage("a"))
        for subscription in ("one", "two"):
            with self.client.get_subscription_receiver(self.name, subscription) as receiver:
                [message] = receiver.receive_messages(2, PATIENCE)
                self.assertEqual(str(message), "a")
                receiver.complete_message(message)

    def test_a_wrong_key_is_refused(self) -> None:
        self.create_queue()
        wrong = CONNECTION_STRING.replace("Key=dummy", "Key=wrong")
        with self.assertRaises(ServiceBusError), ServiceBusClient.from_connection_string(wrong, retry_total=0) as client:
            client.get_queue_sender(self.name).send_messages(ServiceBusMessage("a"))

    def test_a_missing_queue_is_refused(self) -> None:
        with self.assertRaises(ServiceBusError):
            self.receiver().receive_messages(1, 1)

    def test_a_bearer_token_settles_through_the_management_node(self) -> None:
        self.create_queue()
        self.send(ServiceBusMessage("a"))
        client = ServiceBusClient(AMQP_ADDRESS, BearerCredential(), use_tls=False, retry_total=0)
        with client, client.get_queue_receiver(self.name) as receiver:
            [message] = receiver.receive_messages(1, PATIENCE)
            assert message.lock_token is not None
            receiver._settle_message_via_mgmt_link("completed", [message.lock_token])
            self.assertFalse(receiver.peek_messages(1, sequence_number=1))

    def test_a_backlog_arrives_in_order(self) -> None:
        self.create_queue(lock_seconds=300)
        sent = [str(number) for number in range(5000)]
        for start in range(0, len(sent), 500):
            self.send(*map(ServiceBusMessage, sent[start : start + 500]))
        self.assertEqual(self.admin.get_queue_runtime_properties(self.name).active_message_count, len(sent))
        received: list[str] = []
        # Without prefetch, the SDK releases what arrives between calls. Its keep-alive thread races for the frames.
        with self.receiver(prefetch_count=500, keep_alive=0) as receiver:
            while len(received) < len(sent) and (messages := receiver.receive_messages(500, PATIENCE)):
                received += texts(messages)
                for message in messages:
                    receiver.complete_message(message)
        self.assertEqual(received, sent)
        self.assertEqual(self.admin.get_queue_runtime_properties(self.name).total_message_count, 0)


if __name__ == "__main__":
    unittest.main()
