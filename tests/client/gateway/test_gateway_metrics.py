"""The gateway's `/metrics`."""

import re
from urllib.request import urlopen

from gateways.running import Caller, in_thread
from installing.deploy_files import grafana_dashboard
from prometheus_client.parser import text_string_to_metric_families


def test_responses_are_counted_by_known_route_under_the_names_that_grafana_asks_for(memory, context):
    with in_thread(memory.url) as url:
        caller = Caller(url, context)
        caller.append("s")
        for path in ("/v1/read", "/a%22%7D%0A", "/b"):
            caller.get(path)
        with urlopen(f"{url}/metrics") as response:  # noqa: S310 - the test's own gateway
            families = list(text_string_to_metric_families(response.read().decode()))

    values = {(each.name, *each.labels.values()): each.value for family in families for each in family.samples}
    counted = {key[1:]: value for key, value in values.items() if key[0].endswith("_total") and value}
    assert counted == {("/v1/append", "200"): 1, ("/v1/read", "400"): 1, ("other", "404"): 2}
    assert values["rewind_gateway_responses_total", "/v1/append", "503"] == 0  # so that the first one is an increase
    assert values["rewind_gateway_request_seconds_bucket", "/v1/append", "+Inf"] == 1
    assert values["rewind_gateway_request_seconds_sum", "/v1/append"] > 0
    assert set() < set(re.findall(r"rewind_gateway\w+", str(grafana_dashboard()))) <= {key[0] for key in values}
