"""Bugs of node identity and addresses."""

from simulator.profiles import PROFILES

from planted.plant import Change, Plant
from rewind_node.formation.clone_detection import CloneDetector
from rewind_node.formation.handshake import Handshake
from rewind_node.formation.peer_discovery import unlogged_nodes
from rewind_node.partition.appends.appender import Appender

ALL = tuple(profile.name for profile in PROFILES)
NOBODY_MEETS_ITSELF = Change(
    Handshake.handle_hello,
    """
    - if refusal is None and peer.id == state.me.id:
    + if refusal is None and peer.id == state.me.id:
    +     return
    + if False:
    """,
)

PLANTS = (
    Plant(
        "session that anybody may use",
        "an append counts as its session's owner's, whoever sends it",
        "the owner's next append has that number, and gets the answer to a stranger's",
        3,
        ALL,
        (
            Change(
                Appender.append,
                """
                - elif not client.may_use(self._owner(batch.session, session)):
                + elif self._owner(batch.session, session) is None:
                """,
            ),
        ),
        of_identity=True,
    ),
    Plant(
        "copy heard beside its original",
        "who says that it is a node is heard as that node, though another process is, too",
        "votes and acknowledgements of one count for the other",
        1,
        ALL,
        (
            NOBODY_MEETS_ITSELF,
            Change(
                CloneDetector.accepts,
                """
                - if link is None:
                + if True:
                """,
            ),
            Change(
                CloneDetector._is_older_than_incarnation,
                """
                - if incarnation is None or incarnation.nonce == message.nonce:
                + if True:
                """,
            ),
        ),
        of_identity=True,
    ),
    Plant(
        "copy comes back in its original's place",
        "a copy that was refused does not note it, and tries again while its original is away",
        "what the original has acknowledged since is forgotten, and it is refused itself",
        1,
        ALL,
        (
            Change(
                CloneDetector._exit,
                """
                - if permanent and not self._is_alone:
                + if False:
                """,
            ),
        ),
        of_identity=True,
    ),
    Plant(
        "own address not logged",
        "the leader of partition 0 logs where the others are, not where it is itself",
        "clients look for it where it was",
        0,
        ALL,
        (
            Change(
                unlogged_nodes,
                """
                - present = {info.id: info for info in (*new, *_connected(state), state.me)}
                + present = {info.id: info for info in (*new, *_connected(state))}
                """,
            ),
        ),
        of_identity=True,
    ),
)
