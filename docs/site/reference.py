"""The generated pages of `docs/reference/`. Run this file to write them; a test checks that they are current."""

import json
import re
from collections.abc import Iterable, Iterator
from importlib.resources import files
from pathlib import Path
from typing import Any

import click
import yaml
from prometheus_client.parser import text_string_to_metric_families

from rewind.gateway.metrics import Metrics as GatewayMetrics
from rewind_cluster.settings import SETTINGS, Settings
from rewind_node.admin.prometheus import SnapshotCollector
from rewind_node.base.metrics import DEFINITIONS, Metrics
from rewind_node.cli import run

ROOT = Path(__file__).resolve().parents[2]
Json = dict[str, Any]
Row = tuple[str, str, str]
SHARED_ROWS_MIN = 3  # Fewer rows are easier to read twice than to look up.


def table(head: str, rows: Iterable[Iterable[str]]) -> str:
    """Return a table in Markdown. `head` has the titles of its columns, with commas between them."""
    titles = head.split(",")
    first, *others = (
        "| " + " | ".join(" ".join(cell.replace("|", r"\|").split()) for cell in row) + " |" for row in (titles, *rows)
    )
    return "\n".join([first, "|---" * len(titles) + "|", *others])


def metrics() -> Iterator[str]:
    """Yield the paragraphs of the page of metrics."""
    snapshot = {"ready": True, "status": {}, "metrics": Metrics().snapshot()}
    rows = {
        each.name: (each.type, "", each.documentation)
        for each in SnapshotCollector(lambda: (snapshot, 0.0)).collect()
        if each.type == "gauge" and each.name not in DEFINITIONS
    }
    rows |= {name: (each.kind, each.label, each.help) for name, each in DEFINITIONS.items()}
    for family in text_string_to_metric_families("".join(GatewayMetrics(["/"], ["/"]).lines())):
        labels = " and ".join(label for label in family.samples[0].labels if label != "le")
        rows[family.samples[0].name.removesuffix("_bucket")] = family.type, labels, family.documentation
    yield "# Metrics"
    yield "[Monitoring](../operate/monitoring.md) shows how to collect these. Nodes also have `rewind_process_*`."
    for title, prefix in (
        ("Nodes", "rewind_(?!context_|gateway_)"),
        ("Contexts", "rewind_context_"),
        ("Gateways", "rewind_gateway_"),
    ):
        yield f"## {title}"
        yield table(
            "metric,meaning",
            (
                (f"`{name}`", f"*{kind.title()}{labels and f' by {labels}'}.* {text}")
                for name, (kind, labels, text) in sorted(rows.items())
                if re.match(prefix, name)
            ),
        )


def alerts() -> Iterator[str]:
    """Yield the paragraphs of the page of alerts."""
    text = (ROOT / "deploy/monitoring/alerts.yml").read_text("utf-8")
    conditions = dict(re.findall(r"- alert: (\w+)\n *# Fires when (.*)\.", text))
    (group,) = yaml.safe_load(text)["groups"]
    yield "# Alerts"
    yield "[`alerts.yml`](../../deploy/monitoring/alerts.yml) has these rules. Each links to its part of the runbook."
    yield table(
        "alert,severity,fires when,for",
        (
            (
                f"[`{rule['alert']}`]({rule['annotations']['runbook_url'].replace('docs/', '../')})",
                rule["labels"]["severity"],
                conditions[rule["alert"]],
                rule.get("for", ""),
            )
            for rule in group["rules"]
        ),
    )


def options() -> Iterator[str]:
    """Yield the paragraphs of the page of node options and cluster settings."""
    flags = filter(None, (each.get_help_record(click.Context(run)) for each in run.params))
    defaults = Settings().texts()
    yield "# Options and settings"
    yield "[Configuration](configuration.md) says how to set them."
    yield "## Node options"
    yield table("option,meaning", ((f"`{flag}`", re.sub(r"\[(.*?)\]", r"(\1)", text)) for flag, text in flags))
    yield "## Cluster settings"
    yield table(
        "setting,default,meaning and examples",
        ((f"`{name}`", defaults.get(name, ""), each.help) for name, each in SETTINGS.items()),
    )


def type_of(schema: Json) -> str:
    """Return the type of a JSON schema in words, with its bounds and its default."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "oneOf" in schema:
        return " or ".join(map(type_of, schema["oneOf"]))
    if "items" in schema:
        return f"list of {type_of(schema['items'])}" + (
            f", up to {schema['maxItems']:,}" if "maxItems" in schema else ""
        )
    if isinstance(values := schema.get("additionalProperties"), dict):
        return f"object of {type_of(values)}"
    text: str = ", ".join(f"`{each}`" for each in schema.get("enum", ())) or schema.get("type", "any")
    if "maximum" in schema:
        text += f", {schema['minimum']:,} to {schema['maximum']:,}"
    return text + (f"; default `{json.dumps(schema['default'])}`" if "default" in schema else "")


def field_row(name: str, schema: Json, described: Json, *, is_required: bool) -> Row:
    """Return the row of a parameter or a field."""
    notes = " (header)" * (described.get("in") == "header") + " (required)" * is_required
    return f"`{name}`{notes}", type_of(schema), described.get("description", "")


def field_table(head: str, title: str, rows: list[Row], shown: dict[str, list[Row]]) -> Iterator[str]:
    """Yield the table of a route or a body, and add it to `shown`. Rows that an earlier table has are only named."""
    own, notes = rows, []
    for earlier in sorted(shown, key=lambda each: -len(set(shown[each]) & set(rows))):
        shared = [row for row in own if row in shown[earlier]]
        if len(shared) >= SHARED_ROWS_MIN or (shared and shared == rows):
            own = [row for row in own if row not in shared]
            anchor = re.sub(r"[^\w -]", "", earlier.lower()).replace(" ", "-")
            notes.append(f"As in [{earlier}](#{anchor}): {', '.join(name for name, _, _ in shared)}.")
    shown[title] = own
    yield from notes
    if own:
        yield table(head, own)


def http_api() -> Iterator[str]:
    """Yield the paragraphs of the page of the gateway's routes."""
    api = json.loads(files("rewind.gateway").joinpath("openapi.json").read_text("utf-8"))
    components = api["components"]
    shown: dict[str, list[Row]] = {}
    yield "# HTTP API"
    yield "[The guide](../develop/http.md) shows how to use these routes."
    yield api["info"]["description"]
    yield "## Routes"
    context = components["parameters"]["context"]
    yield f"Each route under `/v1` takes the parameter `context`. {context['description']}"
    for path, methods in api["paths"].items():
        for method, route in methods.items():
            yield f"### {method.upper()} {path}"
            yield f"{route['summary']}." + " It needs no key." * (route.get("security") == [])
            yield route.get("description", "")
            parameters = [
                components["parameters"].get(each.get("$ref", "").rpartition("/")[2], each)
                for each in route.get("parameters", ())
                if each.get("$ref") != "#/components/parameters/context"
            ]
            rows = [
                field_row(each["name"], each["schema"], each, is_required=each.get("required", False))
                for each in parameters
            ]
            yield from field_table("parameter,type,meaning", f"{method.upper()} {path}", rows, shown)
            for title, body in (("Request", route.get("requestBody", {})), ("Response", route["responses"]["200"])):
                for content in body.get("content", {}).values():
                    yield f"**{title}:** {type_of(content['schema'])}. {body.get('description', '')}"
    yield "## Errors"
    yield f"The body of an error is a [Problem](#problem). {components['responses']['Problem']['description']}"
    yield "## Bodies"
    for name, schema in components["schemas"].items():
        yield f"### {name}"
        yield schema.get("description", "")
        rows = [
            field_row(field, each, each, is_required=field in schema.get("required", ()))
            for field, each in schema.get("properties", {}).items()
        ]
        yield from field_table("field,type,meaning", name, rows, shown) if rows else [f"**Type:** {type_of(schema)}."]


def generated_pages() -> dict[Path, str]:
    """Return the text of each generated page."""
    pages = {
        "metrics": metrics(),
        "alerts": alerts(),
        "options": options(),
        "http-api": http_api(),
    }
    note = "<!-- Generated from the source code by `python docs/site/reference.py`. -->\n"
    return {
        ROOT / f"docs/reference/{name}.md": "\n\n".join([*map(str.strip, filter(None, paragraphs)), note])
        for name, paragraphs in pages.items()
    }


if __name__ == "__main__":
    for file, page in generated_pages().items():
        file.write_text(page, "utf-8")
