"""The status document is built when HTTP needs it, and an old one is never passed off as current."""

import asyncio
import os

import pytest
from node_cores.http_api import request

from rewind_node.admin import routes
from rewind_node.admin.lookup_client import LookupClient
from rewind_node.admin.lookup_scheduler import LookupScheduler
from rewind_node.admin.process import snapshot
from rewind_node.admin.routes import Application, State
from rewind_node.config.options import HttpOptions


class Web:
    """The HTTP process of a node that has published a status once, and after `age_s` a snapshot without."""

    def __init__(self, host, age_s):
        self.host, self.now_s, self.asked = host, 0.0, []
        self.state = State(lambda: self.now_s)
        self.app = Application(self.state, LookupClient(self.asked.append), HttpOptions(), os.getpid())
        self.desk = LookupScheduler(host.state, self, lambda: host.cluster.now_us)
        self.state.take({**snapshot(host.state), "status": {"attention": ["old"]}})
        self.now_s = age_s
        self.state.take(snapshot(host.state, with_status=False))

    def receive(self):
        asked, self.asked[:] = self.asked[:], []
        return asked

    async def get(self, path):
        """Return the answer, while the node publishes what is asked for."""
        answer = asyncio.create_task(request(self.app, path))
        while not answer.done():
            await asyncio.sleep(0)
            self.host.cluster.turns(1)
            self.desk.work()
            if self.desk.is_status_wanted:
                self.state.take(snapshot(self.host.state))
        return answer.result()


@pytest.mark.parametrize(("path", "needs_status"), [("/api/status", True), ("/metrics", True), ("/readyz", False)])
def test_a_request_that_needs_the_status_waits_for_a_new_one(make_cluster, path, needs_status):
    web = Web(make_cluster(1).start().hosts[0], age_s=3.0)

    asyncio.run(web.get(path))

    assert web.desk.is_status_wanted == needs_status
    assert ("cluster_id" in web.state.snapshot["status"]) == needs_status


@pytest.mark.parametrize(("age_s", "code"), [(3.0, 200), (5.5, 503)])
def test_if_the_node_does_not_answer_the_last_status_is_shown_with_its_age(make_cluster, monkeypatch, age_s, code):
    monkeypatch.setattr(routes, "STATUS_WAIT_S", 0)
    web = Web(make_cluster(1).start().hosts[0], age_s)

    answer = asyncio.run(request(web.app, "/api/status"))

    assert (answer[0], answer.json["attention"], answer.json["age_ms"]) == (code, ["old"], age_s * 1000)
