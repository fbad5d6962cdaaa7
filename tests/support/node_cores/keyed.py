"""Node cores with a key, on simulated time: tests supply the identity that the sockets would authenticate."""

import msgspec

from rewind_cluster.access.keys import ClusterKey, new_secret
from rewind_cluster.access.users import ClientFile
from rewind_cluster.protocol.client_messages import Operate, OperateDone
from rewind_node.network.frames import Caller

KEY = ClusterKey.of("ab" * 32)


class Keyed:
    def __init__(self, cluster):
        self.cluster = cluster
        for host in cluster.hosts:
            host.keys = (KEY,)
        self.host = cluster.start().hosts[0]
        cluster.until(lambda: all(host.state.map.access.secure for host in cluster.hosts))
        self.admin = self.client("admin", KEY.administrator.public)

    def client(self, name, key):
        client = self.cluster.client(name)
        client.caller = Caller(key, "192.0.2.7")
        client.file = msgspec.msgpack.encode(ClientFile(name, key, (KEY.clients_port.public,), False))
        client.hello(self.host)
        return client

    def ask(self, verb, **arguments):
        leader = self.cluster.await_leader(0)
        self.admin.hello(leader)
        return self.admin.ask(leader, Operate, verb=verb, arguments=arguments, dry_run=False)[0]

    def operate(self, verb, **arguments):
        answer = self.ask(verb, **arguments)
        assert isinstance(answer, OperateDone), answer
        return answer

    def user(self, name, grants=""):
        key = new_secret()
        self.operate("user add", name=name, key=key, grants=grants)
        return self.client(name, key)
