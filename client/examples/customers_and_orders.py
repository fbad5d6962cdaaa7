"""A read model that joins two kinds of streams: revenue by country, from customers and their orders.

An order counts for the country in which its customer lived when it was placed. Customers and orders are in different
partitions, so only the total order delivers each order after the customer's registration, and between the right moves.

    python client/examples/customers_and_orders.py
    python client/examples/customers_and_orders.py --unordered    # wrong totals, and orders of unknown customers
"""

import argparse
import json
from collections import Counter
from collections.abc import Iterable

import rewind
from rewind import NO_STREAM, Event, NewEvent

CONTEXT = "customers-and-orders"
CUSTOMERS = 20


def new_event(kind: str, **fields: object) -> NewEvent:
    """Return an event with JSON data."""
    return NewEvent(kind, json.dumps(fields).encode())


def write_history(store: rewind.Store) -> None:
    """Let each customer register in France, order for 10 €, move to Spain, and order for 25 €."""
    for number in range(CUSTOMERS):
        customer = f"customer-{number}"
        # Each append is acknowledged before the next begins, which is what makes it a cause of the next.
        store.append(customer, new_event("Registered", country="France"), NO_STREAM)
        store.append(f"order-{number}-a", new_event("OrderPlaced", customer=customer, euros=10), NO_STREAM)
        store.append(customer, new_event("Moved", country="Spain"))
        store.append(f"order-{number}-b", new_event("OrderPlaced", customer=customer, euros=25), NO_STREAM)


def revenue_by_country(events: Iterable[Event]) -> Counter[str]:
    """Return the read model. The same loop can follow `store.subscribe(ordered=True)`."""
    countries: dict[str, str] = {}
    revenue: Counter[str] = Counter()
    for event in events:
        if event.is_tombstone or event.erased:  # Neither has the fields of its stream's events.
            continue
        fields = json.loads(event.data)
        if event.type == "OrderPlaced":
            revenue[countries.get(fields["customer"], "unknown customer")] += fields["euros"]
        else:
            countries[event.stream] = fields["country"]
    return revenue


def main(arguments: list[str] | None = None) -> None:
    """Write the history unless it exists, and print the read model."""
    parser = argparse.ArgumentParser(description="Print the revenue by country.")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    parser.add_argument("--unordered", action="store_true", help="read with ordered=False, to see what goes wrong")
    options = parser.parse_args(arguments)

    with rewind.connect(options.servers) as cluster:
        store = cluster.with_context(cluster.create_context(CONTEXT).name)
        if store.version("customer-0") == 0:
            write_history(store)
        for country, euros in sorted(revenue_by_country(store.read_all(ordered=not options.unordered)).items()):
            print(f"{country}: {euros} €")


if __name__ == "__main__":
    main()
