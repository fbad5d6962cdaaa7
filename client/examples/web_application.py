"""An order service with FastAPI: idempotent commands, a read model with read-your-writes, and a consumer group.

A command may be sent again with the same `Idempotency-Key`, to any process of the service: it takes effect once. Its
answer has a token, and a query with that token includes the command. The processes share the work of issuing receipts.

    pip install fastapi uvicorn
    python client/examples/web_application.py
    curl http://127.0.0.1:8000/orders/17/payments -H "Idempotency-Key: first" --json '{"cents": 990}'
    curl "http://127.0.0.1:8000/orders/17?token=TOKEN"
    curl http://127.0.0.1:8000/receipts/status
"""

import argparse
import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from functools import partial
from typing import Annotated

import uvicorn
from fastapi import APIRouter, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, PositiveInt

import rewind
from rewind import AsyncGroup, AsyncStore
from rewind.app import AsyncCommands, AsyncProjection, Codec, Erased, Memory, Tombstone

# The domain.


class PaymentReceived(BaseModel):
    """An event, and the body of the request that causes it."""

    cents: PositiveInt


class ReceiptIssued(BaseModel):
    """A payment has got its receipt."""

    number: int


OrderEvent = PaymentReceived | ReceiptIssued | Erased


class Order(BaseModel):
    """The state of an order."""

    paid_cents: int = 0
    receipts: int = 0


def evolve(order: Order, event: OrderEvent) -> Order:
    """Return an order after one more event."""
    match event:
        case PaymentReceived(cents=cents):
            return Order(paid_cents=order.paid_cents + cents, receipts=order.receipts)
        case ReceiptIssued() | Erased(current_type="ReceiptIssued"):
            return Order(paid_cents=order.paid_cents, receipts=order.receipts + 1)
        case _:
            return order


def issue_receipt(order: Order) -> list[OrderEvent]:
    """Issue an order's next receipt."""
    return [ReceiptIssued(number=order.receipts + 1)]


def keep_orders(model: dict[str, Order], value: OrderEvent | Tombstone, event: rewind.Event) -> None:
    """Keep all orders in memory. `projection.py` keeps a read model in a database."""
    if not isinstance(value, Tombstone):
        model[event.stream] = evolve(model.get(event.stream, Order()), value)
    elif value.type != "$truncated" and not value.fields:  # The whole order is to be forgotten, and this is a copy.
        model.pop(event.stream, None)


# The wiring.

PREFIX = "order-"
GROUP = "receipts"
CODEC = Codec(OrderEvent)
TIMEOUT_S = 5.0  # how long a request may take

routes = APIRouter()


async def issue_receipts(orders: AsyncCommands[Order, OrderEvent], group: AsyncGroup) -> None:
    """Issue a receipt for each payment. A delivery may come twice, so the command has the ID of its cause."""
    async for delivery in group:
        cause = delivery.event
        metadata = {"causation_id": f"{cause.stream}:{cause.version}"}
        try:
            if not cause.erased:
                await orders.execute(cause.stream, issue_receipt, id=cause.id, metadata=metadata)
        except rewind.RewindError:
            delivery.nack(retry_after=5.0)
        else:
            delivery.ack()


@asynccontextmanager
async def lifespan(servers: str | None, _: FastAPI) -> AsyncGenerator[dict[str, object]]:
    """Connect, and run both consumers for as long as the application. What is yielded is each request's `state`."""
    memory = Memory(dict[str, Order])
    # Left from the bottom up: closing the group ends its task, which the task group waits for.
    async with (
        rewind.connect_async(servers) as store,
        AsyncProjection(store, "orders", CODEC, memory, keep_orders, prefix=PREFIX) as view,
        asyncio.TaskGroup() as tasks,
        store.group(GROUP, types=["PaymentReceived"], prefix=PREFIX) as group,
    ):
        orders = AsyncCommands(store, CODEC, Order, evolve)
        tasks.create_task(issue_receipts(orders, group))
        yield {"store": store, "orders": orders, "view": view, "memory": memory}


@routes.post("/orders/{order}/payments", status_code=201)
async def pay(
    request: Request, order: str, payment: PaymentReceived, idempotency_key: Annotated[str, Header()]
) -> dict[str, object]:
    """Record a payment. A retry gets the original response."""
    orders: AsyncCommands[Order, OrderEvent] = request.state.orders
    outcome = await orders.execute(PREFIX + order, lambda _: [payment], id=idempotency_key, timeout=TIMEOUT_S)
    if outcome.is_repeated and outcome.events != (payment,):
        raise HTTPException(409, "this Idempotency-Key was used for another payment")
    return {"version": outcome.version, "token": outcome.token}


@routes.get("/orders/{order}")
async def show(request: Request, order: str, token: str | None = None) -> Order:
    """Return an order from the read model, which includes the command that returned `token`."""
    await request.state.view.wait_for(token, timeout=TIMEOUT_S)
    memory: Memory[dict[str, Order]] = request.state.memory
    with memory() as model:
        if PREFIX + order not in model:
            raise HTTPException(404, "no such order")
        return model[PREFIX + order]


@routes.get("/receipts/status")
async def receipts_status(request: Request) -> dict[str, object]:
    """Return how far the consumer group is behind, and what it has parked."""
    store: AsyncStore = request.state.store
    status, parked = await store.group_status(GROUP), await store.parked(GROUP, limit=100)
    return {"lag": status.lag, "parked": [{"stream": each.event.stream, "reason": each.reason} for each in parked]}


async def respond_to_error(_: Request, error: Exception) -> JSONResponse:
    """Translate the store's errors. Commands are idempotent, so even an unknown outcome only needs a retry."""
    if isinstance(error, rewind.InvalidArgument | rewind.TooLarge):
        return JSONResponse({"detail": str(error)}, 400)
    if isinstance(error, rewind.OutcomeUnknown) or (isinstance(error, rewind.RewindError) and error.retriable):
        return JSONResponse({"detail": "try again, with the same Idempotency-Key"}, 503)
    raise error


def make_application(servers: str | None = None) -> FastAPI:
    """Return the service. Without `servers` it connects to `REWIND_SERVERS`."""
    application = FastAPI(lifespan=partial(lifespan, servers))
    application.include_router(routes)
    application.add_exception_handler(rewind.RewindError, respond_to_error)
    return application


def main() -> None:
    """Serve until interrupted."""
    parser = argparse.ArgumentParser(description="Take payments for orders over HTTP.")
    parser.add_argument("--servers", default="127.0.0.1:7070", help="addresses of nodes, separated by commas")
    parser.add_argument("--port", type=int, default=8000, help="where to listen, on this machine only")
    options = parser.parse_args()

    uvicorn.run(make_application(options.servers), port=options.port)


if __name__ == "__main__":
    main()
