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
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Annotated
from uuid import NAMESPACE_URL, uuid5

import uvicorn
from fastapi import APIRouter, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, PositiveInt, ValidationError

import rewind
from rewind import AsyncGroup, AsyncStore, AsyncSubscription, Event, NewEvent

PREFIX = "order-"
GROUP = "receipts"
CATCH_UP_S = 5.0  # how long a query waits for the read model

routes = APIRouter()


class Payment(BaseModel):
    """The body of a command, and the data of its event."""

    cents: PositiveInt


class Order(BaseModel):
    """A row of the read model."""

    paid_cents: int = 0
    receipts: int = 0


class ReadModel:
    """All orders, in memory. `projection.py` keeps a read model and its checkpoint in a database."""

    def __init__(self) -> None:
        self.orders: dict[str, Order] = {}
        self._checkpoint: str | None = None
        self._changed = asyncio.Condition()

    async def follow(self, subscription: AsyncSubscription) -> None:
        """Apply past events, then new ones, until the subscription is closed."""
        with suppress(rewind.Closed):
            while True:
                for event in await subscription.poll(max_events=1000, timeout=0.5):
                    self._apply(event)
                self._checkpoint = subscription.checkpoint  # also after an empty poll: the filter moves it
                async with self._changed:
                    self._changed.notify_all()

    def _apply(self, event: Event) -> None:
        if event.is_tombstone:  # The order is to be forgotten, and the read model is a copy.
            self.orders.pop(event.stream.removeprefix(PREFIX), None)
            return
        order = self.orders.setdefault(event.stream.removeprefix(PREFIX), Order())
        if event.type == "ReceiptIssued":
            order.receipts += 1
        elif not event.erased:
            with suppress(ValidationError):  # the consumer group parks it for an operator
                order.paid_cents += Payment.model_validate_json(event.data).cents

    async def wait_for(self, token: str | None) -> None:
        """Return once the write with this token is applied. Raises `TimeoutError`."""
        async with asyncio.timeout(CATCH_UP_S), self._changed:
            await self._changed.wait_for(lambda: rewind.has_reached(self._checkpoint, token))


async def issue_receipts(store: AsyncStore, group: AsyncGroup) -> None:
    """Append a receipt for each payment. A delivery may come twice, so the receipt's ID is derived from its cause."""
    async for delivery in group:
        cause = delivery.event
        if cause.erased:
            delivery.ack()
            continue
        metadata = {"correlation_id": cause.metadata.get("correlation_id"), "causation_id": str(cause.id)}
        try:
            data = Payment.model_validate_json(cause.data).model_dump_json().encode()
            receipt = NewEvent("ReceiptIssued", data, uuid5(cause.id, "receipt"), metadata)
            await store.append(cause.stream, receipt, idempotent=True)
        except ValidationError as error:
            delivery.park(error)
        except rewind.RewindError:
            delivery.nack(retry_after=5.0)
        else:
            delivery.ack()


@asynccontextmanager
async def lifespan(servers: str | None, _: FastAPI) -> AsyncGenerator[dict[str, object]]:
    """Connect, and run both consumers for as long as the application. What is yielded is each request's `state`."""
    model = ReadModel()
    # Left from the bottom up: closing the consumers ends their tasks, which the task group waits for.
    async with (
        rewind.connect_async(servers) as store,
        asyncio.TaskGroup() as tasks,
        store.subscribe(
            types=["PaymentReceived", "ReceiptIssued", "$deleted", "$erased"], prefix=PREFIX
        ) as subscription,
        store.group(GROUP, types=["PaymentReceived"], prefix=PREFIX) as group,
    ):
        tasks.create_task(model.follow(subscription))
        tasks.create_task(issue_receipts(store, group))
        yield {"store": store, "model": model}


@routes.post("/orders/{order}/payments", status_code=201)
async def pay(
    request: Request, order: str, payment: Payment, idempotency_key: Annotated[str, Header()]
) -> dict[str, int | str]:
    """Record a payment. A retry gets the original response."""
    store: AsyncStore = request.state.store
    event_id = uuid5(NAMESPACE_URL, f"orders/{order}/payments/{idempotency_key}")
    event = NewEvent("PaymentReceived", payment.model_dump_json().encode(), event_id, {"correlation_id": str(event_id)})
    result = await store.append(PREFIX + order, event, idempotent=True)
    return {"version": result.version, "token": result.token}


@routes.get("/orders/{order}")
async def show(request: Request, order: str, token: str | None = None) -> Order:
    """Return an order from the read model, which includes the command that returned `token`."""
    model: ReadModel = request.state.model
    try:
        await model.wait_for(token)
    except TimeoutError:
        raise HTTPException(503, "the read model is behind; try again") from None
    if order not in model.orders:
        raise HTTPException(404, "no such order")
    return model.orders[order]


@routes.get("/receipts/status")
async def receipts_status(request: Request) -> dict[str, object]:
    """Return how far the consumer group is behind, and what it has parked."""
    store: AsyncStore = request.state.store
    status, parked = await store.group_status(GROUP), await store.parked(GROUP, limit=100)
    return {"lag": status.lag, "parked": [{"stream": each.event.stream, "reason": each.reason} for each in parked]}


async def respond_to_error(_: Request, error: Exception) -> JSONResponse:
    """Translate the store's errors. Commands are idempotent, so even an unknown outcome only needs a retry."""
    if isinstance(error, rewind.DuplicateEventId):
        return JSONResponse({"detail": "this Idempotency-Key was used for another payment"}, 409)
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
