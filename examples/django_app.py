"""A Django project in one file, with cached pages and sessions: ``python examples/django_app.py``.

    pip install '.[django]'
    tiercluster dev     # in another terminal

The site runs at http://127.0.0.1:8000/. To use another address, pass it as an argument.
"""

from __future__ import annotations

import os
import sys
import tempfile
import time

from django.conf import settings
from django.core.cache import cache
from django.core.management import execute_from_command_line
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.cache import cache_page

from tiercluster.errors import TierclusterError

# With on_error=miss, pages still work while the cluster is down. They are just slower.
CACHE_URL = os.environ.get("CACHE_URL", "tier://127.0.0.1:7701/?timeout=0.5&on_error=miss")
DIRECTORY = tempfile.TemporaryDirectory()  # for the database

settings.configure(
    DEBUG=True,
    SECRET_KEY="only for this example",
    ROOT_URLCONF=__name__,
    MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
    INSTALLED_APPS=["django.contrib.sessions"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{DIRECTORY.name}/db"}},
    SESSION_ENGINE="django.contrib.sessions.backends.cached_db",
    CACHES={
        "default": {
            "BACKEND": "tiercluster.contrib.django.TierclusterCache",
            "LOCATION": CACHE_URL,
        }
    },
)


@cache_page(60)
def report(request: HttpRequest, year: int) -> HttpResponse:
    time.sleep(0.5)  # a slow query
    return HttpResponse(f"{year}: made at {time.time():.3f}\n")


def visits(request: HttpRequest) -> HttpResponse:
    """Count this visitor's visits in the session, and everybody's visits in the cache."""
    request.session["visits"] = request.session.get("visits", 0) + 1
    try:
        cache.add("visits", 0, timeout=None)
        total = cache.incr("visits")
    except TierclusterError:  # counters raise even with on_error=miss
        total = "an unknown number of"
    return HttpResponse(f"{request.session['visits']} of {total} visits\n")


urlpatterns = [path("report/<int:year>", report), path("", visits)]

if __name__ == "__main__":
    execute_from_command_line([sys.argv[0], "migrate", "--verbosity=0"])
    execute_from_command_line([sys.argv[0], "runserver", "--noreload", *sys.argv[1:]])
