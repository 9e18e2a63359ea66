"""Checks that the dashboard round-trips through Grafana's models. The first argument is their wheel."""

import json
import sys
from pathlib import Path

wheel, board = sys.argv[1:]
sys.path.insert(0, wheel)

from grafana_foundation_sdk.cog.encoder import JSONEncoder  # noqa: E402
from grafana_foundation_sdk.cog.plugins import register_default_plugins  # noqa: E402
from grafana_foundation_sdk.models.dashboard import Dashboard  # noqa: E402


def lost(written, understood, place="dashboard"):
    """Yields the fields that the models drop or change."""
    if isinstance(written, dict) and isinstance(understood, dict):
        for name, value in written.items():
            if name in understood:
                yield from lost(value, understood[name], f"{place}.{name}")
            else:
                yield f"{place}.{name}"
    elif isinstance(written, list) and isinstance(understood, list) and len(written) == len(understood):
        for index, pair in enumerate(zip(written, understood)):
            yield from lost(*pair, f"{place}[{index}]")
    elif written != understood:
        yield f"{place}: {written!r} is read as {understood!r}"


register_default_plugins()
written = json.loads(Path(board).read_text(encoding="utf-8"))
understood = json.loads(JSONEncoder().encode(Dashboard.from_json(written)))
if found := list(lost(written, understood)):
    sys.exit(f"{board}: Grafana does not understand\n  " + "\n  ".join(found))
print(f"{board}: Grafana understands all {len(written['panels'])} panels")
