"""A rule across streams with the low-level API: a course has two seats, and a student may take three courses.

`Commands.execute_query` runs such a loop for you. Start `rewind-node dev`, set `REWIND_SERVERS`, and run this file.
"""

import rewind
from rewind import Condition, ConditionFailed, Match, NewEvent

SEATS, COURSES = 2, 3
TOMBSTONES = Match(types=["$deleted", "$truncated", "$erased"])


def join(school: rewind.Store, student: int, course: int) -> str:
    """Read all events that the rules depend on, decide, and append on condition that no more of them have come.

    Writers for other courses and students never conflict with this one.
    """
    course_tag, student_tag = tags = f"course:{course}", f"student:{student}"
    while True:
        history = school.read_all(query=[Match(types=["Joined"], tags=[tag]) for tag in tags])
        joined = [event.tags for event in history]
        if tags in joined:  # The condition covers only later events, so the loop must find its own earlier attempt.
            return "joined"
        if sum(course_tag in each for each in joined) >= SEATS:
            return "full"
        if sum(student_tag in each for each in joined) >= COURSES:
            return "busy"
        try:
            school.append(f"student-{student}", NewEvent("Joined", b"{}", tags=tags), condition=history.condition)
        except ConditionFailed:
            continue  # Another writer was faster, so decide again.
        return "joined"


def store_address(school: rewind.Store, student: int) -> bool:
    """Store the address of a student, unless the student is unknown or erased. Return whether it was stored.

    The condition of a read does not notice an erasure that follows the read. So this one also has the tombstones.
    """
    tags = [f"student:{student}"]
    while list(history := school.read_all(tags=tags)):
        read = history.condition
        guard = Condition([*read.query, TOMBSTONES], read.after, read.prefix)
        try:
            school.append(f"student-{student}", NewEvent("AddressStored", b"{}", tags=tags), condition=guard)
        except ConditionFailed:
            continue  # Any deletion in the context fails the append, so read again.
        return True
    return False


def main() -> None:
    """Fill a course, and free a seat by erasing a student."""
    with rewind.connect() as store:
        school = store.with_context(store.create_context("seats", ordered=True).name)
        print(*(join(school, student, 7) for student in (1, 2, 3)))
        school.erase("student-2", rewind.ALL)  # An erasure removes the tags too.
        print(join(school, 3, 7))
        print(store_address(school, 1), store_address(school, 2))


if __name__ == "__main__":
    main()
