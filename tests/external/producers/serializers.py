"""Writes samples with Confluent's serializers and the CloudEvents SDK, and the registry's responses for them."""

# The libraries are installed only while `generate` runs.
# mypy: disable-error-code="import-not-found, import-untyped"

import gzip
import json
from datetime import UTC, date, datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID

from cloudevents import conversion, kafka
from cloudevents.http import CloudEvent
from confluent_kafka.schema_registry import (
    Schema,
    SchemaReference,
    SchemaRegistryClient,
)
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from google.protobuf.wrappers_pb2 import Int64Value, UInt64Value

SAMPLES = Path("samples")
DEPOSIT = {"id": "e1", "amount": 2**53 + 1, "note": "café"}
ID = UUID("6ba7b810-9dad-11d1-80b4-00c04fd430c8")

registry = SchemaRegistryClient.new_client({"url": "mock://samples"})
responses: dict[str, object] = {}


def write(name: str, serializer: Any, value: object) -> None:
    payload = serializer(value, SerializationContext(name, MessageField.VALUE))
    (SAMPLES / f"{name}.bin").write_bytes(payload)
    schema_id = int.from_bytes(payload[1:5])
    responses[f"/schemas/ids/{schema_id}"] = registry.get_schema(schema_id).to_dict()


def record(name: str, **fields: object) -> str:
    listed = [{"name": field, "type": kind} for field, kind in fields.items()]
    return json.dumps({"type": "record", "namespace": "bank", "name": name, "fields": listed})


def reference(name: str, schema: Any) -> Any:
    responses[f"/subjects/{name}/versions/1"] = {"id": registry.register_schema(name, schema), **schema.to_dict()}
    return SchemaReference(f"bank.{name}", name, 1)


def avro() -> None:
    write("avro", AvroSerializer(registry, record("Deposit", id="string", amount="long", note="string")), DEPOSIT)
    reordered = record("Deposit", note=["null", "string"], amount="long", id="string")
    write("avro_reordered", AvroSerializer(registry, reordered), DEPOSIT)
    old = record("Deposit", id="string", cents="int", branch="string")
    write("avro_old", AvroSerializer(registry, old), {"id": "e0", "cents": 5, "branch": "north"})
    write("avro_string", AvroSerializer(registry, '"string"'), json.dumps(DEPOSIT))

    currency = json.dumps({"type": "enum", "name": "bank.Currency", "symbols": ["USD", "EUR"]})
    shared = reference("Currency", Schema(currency, "AVRO"))
    decimal = {"type": "bytes", "logicalType": "decimal", "precision": 30, "scale": 2}
    money = reference("Money", Schema(record("Money", value=decimal, currency="bank.Currency"), "AVRO", [shared]))
    fields = {
        "id": ({"type": "string", "logicalType": "uuid"}, ID),
        "raw_id": ({"type": "fixed", "name": "Id", "size": 16}, ID.bytes),
        "total": ("bank.Money", {"value": Decimal("-12345678901234567890.05"), "currency": "EUR"}),
        "fees": ({"type": "map", "values": "bank.Money"}, {"wire": {"value": Decimal("0.05"), "currency": "USD"}}),
        "at": ({"type": "long", "logicalType": "timestamp-micros"}, datetime(2025, 1, 29, 16, tzinfo=UTC)),
        "day": ({"type": "int", "logicalType": "date"}, date(1970, 1, 3)),
        "rates": ({"type": "array", "items": ["null", "float"]}, [0.1, None, float("nan")]),
        "live": ("boolean", True),
    }
    schema = Schema(record("Types", **{name: kind for name, (kind, _) in fields.items()}), "AVRO", [money, shared])
    write("avro_types", AvroSerializer(registry, schema), {name: value for name, (_, value) in fields.items()})
    write("avro_recursive", AvroSerializer(registry, record("Node", next=["null", "Node"])), {"next": {"next": None}})

    twins = [record(name, id="string", amount="long", note="string") for name in ("Deposit", "Refund")]
    write("avro_refund", AvroSerializer(registry, twins[1]), DEPOSIT)
    union = record("Posting", id="string", entry=["null", *map(json.loads, twins)])
    for name in ("Deposit", "Refund"):
        posting = {"id": "e1", "entry": (f"bank.{name}", DEPOSIT)}
        write(f"avro_union_{name.lower()}", AvroSerializer(registry, union), posting)


def message_keys() -> None:
    write("key", AvroSerializer(registry, record("Key", id="int")), {"id": 7})
    write("key_widened", AvroSerializer(registry, record("Key", id="long")), {"id": 7})
    write("key_string", AvroSerializer(registry, '"string"'), "7")
    write("key_bytes", AvroSerializer(registry, '"bytes"'), b"\x02" * 66)


def compressed() -> None:
    contents = {
        "json": json.dumps(DEPOSIT).encode(),
        "array": json.dumps([{"id": "a", "note": "first"}, {"id": "b", "note": "second"}]).encode(),
        "spaces": b" " * 2**20,
        **{name: (SAMPLES / f"{name}.bin").read_bytes() for name in ("avro", "connect", "protobuf_int64")},
    }
    for name, content in contents.items():
        with gzip.GzipFile(SAMPLES / f"gzip_{name}.bin", "wb", mtime=1) as file:
            file.write(content)


def cloud_events() -> None:
    attributes = {"id": "e1", "source": "/bank", "type": "deposit", "time": "2025-01-29T16:00:00Z"}
    attributes["datacontenttype"] = "application/json"
    event = CloudEvent(attributes, DEPOSIT)
    binary = kafka.to_binary(event)
    forms = [
        ({name: value.decode() for name, value in binary.headers.items()}, binary.value),
        conversion.to_binary(event),
        conversion.to_structured(event),
        conversion.to_structured(CloudEvent(attributes, json.dumps(DEPOSIT).encode())),
    ]
    texts = [(headers, body if isinstance(body, str) else body.decode()) for headers, body in forms]
    (SAMPLES / "cloudevents.json").write_text(json.dumps(texts, indent=1) + "\n")

    attributes["datacontenttype"] = "text/xml"
    for name, data in [("text", '<deposit note="café"/>'), ("empty", None)]:
        event = CloudEvent(attributes, data)
        forms = [conversion.to_binary(event), conversion.to_structured(event)]
        texts = [(headers, body.decode() if isinstance(body, bytes) else body) for headers, body in forms]
        (SAMPLES / f"cloudevents_{name}.json").write_text(json.dumps(texts, indent=1) + "\n")


(SAMPLES / "json_bom.bin").write_text(json.dumps(DEPOSIT, indent=2), encoding="utf-8-sig", newline="\r\n")
write("json_schema", JSONSerializer('{"title": "Deposit", "type": "object"}', registry), DEPOSIT)
# These types have the same wire format, and the indexes 2 and 3 in their schema.
write("protobuf_int64", ProtobufSerializer(Int64Value, registry), Int64Value(value=7))
write("protobuf_uint64", ProtobufSerializer(UInt64Value, registry), UInt64Value(value=7))
avro()
message_keys()
compressed()
cloud_events()
(SAMPLES / "registry.json").write_text(json.dumps(responses, indent=1) + "\n")
