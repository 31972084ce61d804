"""A Django shop that never sells more than its stock. It runs unchanged under each of these:

    gunicorn --preload --workers 2 shop:wsgi
    gunicorn --threads 4 shop:wsgi
    gunicorn --worker-class gevent shop:wsgi
    uwsgi --master --py-call-uwsgi-fork-hooks --http-socket 127.0.0.1:8000 --module shop:wsgi
    uvicorn shop:asgi
    celery --app shop worker

Try it with:

    kvorum put stock 20
    curl -X PUT localhost:8000/orders/ann/1
"""

from contextlib import ExitStack

from celery import Celery
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path
from django.views.decorators.http import require_http_methods

import kvorum

ORDERS_PER_HOUR = 5
STATUS = {"sold": 201, "sold out": 409, "too many orders": 429, "closed": 503, "try again": 503}

settings.configure(
    ROOT_URLCONF=__name__,
    LOGGING_CONFIG=None,  # print errors
    ALLOWED_HOSTS=["localhost", "127.0.0.1"],
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": ":memory:",
            "ATOMIC_REQUESTS": True,
        }
    },
)
celery = Celery("shop")

kv = kvorum.Client(timeout=30)
checkout = kv.lock("checkout", ttl=30)
resources = ExitStack()
flags = resources.enter_context(kv.view(prefix="flags/"))


def buy(customer: str, number: int) -> str:
    """Place an order, and return its outcome. A repeated order is sold only once."""
    if "flags/closed" in flags:
        return "closed"
    try:
        kv.increment(f"rate/{customer}", maximum=ORDERS_PER_HOUR, ttl=3600)
    except kvorum.OutOfBounds:
        return "too many orders"

    def sell(t: kvorum.BlockingTransaction) -> str:
        key = f"orders/{customer}/{number}"
        if t.get(key) is None:
            stock = t.get("stock")
            if stock is None or int(stock.value) <= 0:
                return "sold out"
            t.put("stock", str(int(stock.value) - 1))
            t.put(key, "sold")
        return "sold"

    # An operator can pause the sales, for example with `kvorum lock checkout -- ./count-stock`.
    with checkout:
        return kv.run_transaction(sell, holding=checkout)


@require_http_methods(["PUT"])
def order(request, customer: str, number: int) -> HttpResponse:
    try:
        outcome = buy(customer, number)
    except kvorum.KvorumError as error:
        if not error.is_temporary:
            raise
        outcome = "try again"  # safe even after UnknownOutcome, because an order is sold only once
    return HttpResponse(outcome, status=STATUS[outcome])


buy_task = celery.task(buy)
urlpatterns = [path("orders/<slug:customer>/<int:number>", order)]
wsgi = get_wsgi_application()
asgi = get_asgi_application()
