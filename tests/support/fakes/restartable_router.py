"""The remote end of a connection, for socket tests: a ROUTER that can be stopped and restarted."""

import zmq

TIMEOUT_MS = 20_000


class RestartableRouter:
    """A ROUTER that can be stopped and restarted at one address."""

    def __init__(self) -> None:
        self.port = 0
        self.start()

    @property
    def address(self) -> str:
        """Its address."""
        return f"127.0.0.1:{self.port}"

    def start(self) -> None:
        """Bind the socket, to the same port as before if there was one."""
        self._context = zmq.Context()
        self.router = self._context.socket(zmq.ROUTER)
        if self.port:
            self.router.bind(f"tcp://{self.address}")
        else:
            self.port = self.router.bind_to_random_port("tcp://127.0.0.1")

    def stop(self) -> None:
        """Close the socket, which drops all connections."""
        self._context.destroy(0)

    def next(self) -> list[bytes]:
        """Return the next message, with the sender's routing ID as its first frame."""
        assert self.router.poll(TIMEOUT_MS)
        return self.router.recv_multipart()
