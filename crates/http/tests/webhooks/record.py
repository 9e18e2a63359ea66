"""Writes requests.json with the senders' own libraries.

pip install cloudevents==2.2.0 standardwebhooks==1.4.2 svix==2.9.1
python3 record.py
"""
# mypy: disable-error-code="import-not-found"

import base64
import hmac
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import standardwebhooks
import svix.webhooks
from cloudevents.core.bindings.http import to_binary_event, to_structured_event
from cloudevents.core.v1.event import CloudEvent

SECRET = "whsec_" + base64.b64encode(b"a secret for tests only.!").decode()
TIME = datetime(2026, 1, 1, tzinfo=UTC)
EVENT = {"id": "a", "note": "1+1 = 2 & 100% café"}
BODY = json.dumps(EVENT, ensure_ascii=False)


def signed(prefix: str, *signers: Any) -> object:
    headers = {
        f"{prefix}-id": "msg_1",
        f"{prefix}-timestamp": str(int(TIME.timestamp())),
        f"{prefix}-signature": " ".join(signer.sign("msg_1", TIME, BODY) for signer in signers),
    }
    return {"headers": headers, "body": BODY}


def github(content_type: str, body: str) -> object:
    """GitHub's sender is not public, so this follows its documentation."""
    headers = {
        "Content-Type": content_type,
        "X-GitHub-Delivery": "0199aaaa-0000-4000-8000-000000000001",
        "X-Hub-Signature-256": "sha256=" + hmac.digest(SECRET.encode(), body.encode(), "sha256").hex(),
    }
    return {"headers": headers, "body": body}


def cloud_event(encode: Any, event_id: str, data: object) -> object:
    attributes = {"id": event_id, "source": "/shop", "type": "paid", "time": TIME, "datacontenttype": "application/json"}
    message = encode(CloudEvent(attributes, data))
    return {"headers": message.headers, "body": message.body.decode()}


requests = {
    "standard": signed("webhook", standardwebhooks.Webhook(SECRET)),
    "rotating": signed("webhook", standardwebhooks.Webhook(b"another secret"), standardwebhooks.Webhook(SECRET)),
    "svix": signed("svix", svix.webhooks.Webhook(SECRET)),
    "github-form": github("application/x-www-form-urlencoded", urlencode({"payload": BODY})),
    "github-json": github("application/json", BODY),
    "cloudevent-binary": cloud_event(to_binary_event, 'é "1" %41', EVENT),
    "cloudevent-structured": cloud_event(to_structured_event, 'é "1" %41', EVENT),
    "cloudevent-base64": cloud_event(to_structured_event, "2", BODY.encode()),
}
Path(__file__).with_name("requests.json").write_text(json.dumps(requests, indent=2) + "\n")
