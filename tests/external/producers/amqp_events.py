"""Writes one event as the CloudEvents SDK sends it over AMQP, in binary and in structured mode."""

# The library is installed only while `generate` runs.
# mypy: disable-error-code="import-not-found"

import json
from datetime import UTC, datetime
from pathlib import Path

from cloudevents.core.bindings import amqp
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent

attributes = {"id": "e1", "source": "/bank", "type": "deposit", "datacontenttype": "application/json"}
time = datetime(2025, 1, 29, 16, tzinfo=UTC)
event = CloudEvent({**attributes, "time": time}, {"id": "e1", "amount": 2**53 + 1, "note": "café"})
forms = []
for message in (amqp.to_binary(event, JSONFormat()), amqp.to_structured(event, JSONFormat())):
    headers = {name: str(value) for name, value in {**message.properties, **message.application_properties}.items()}
    forms.append((headers, message.application_data.decode()))
Path("samples/cloudevents_amqp.json").write_text(json.dumps(forms, indent=1) + "\n")
