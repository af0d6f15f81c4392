"""The web console, as an ASGI application. `coord ui` runs it; it requires the `console` extra.

Read `app` first. It checks a request, finds the user's `account`, calls a view in `pages`, and renders the result with
a file in ``templates/``. The style sheet and the script are in ``static/``.

Requests::

    app           routing, login, and the audit log
    server        serves the application on a socket, for `coord ui`
    security      checks of the host and the origin, browser sessions, and the limit on failed logins
    page          what views and actions receive and return
    pages         the views and actions of each section

The data of one user::

    account       the clients, the samples of the charts, and everything below
    feed          the watch of all keys that the user may read
    key_ranges    the ranges of those keys
    lock_index    the lock graph, which the watch keeps up to date
    lost_services the services whose last instance the watch saw being lost
    findings      the results of the checks, and the pages that each concerns
    listing       lists keys and names without reading through queues
    service_summaries  the registered instances, grouped by service
    cache         shares reads between tabs, and keeps slow ones from delaying pages
    replays       the histories that the user has opened
    past          the part of such a history that a page shows

What a user sees::

    masking       which values reach the browser
    permissions   which changes are offered

Presentation::

    formatting    template filters, and URL parameters
    escaping      shows stored text so that different names and values look different
    long_keys     abbreviates keys that are too long for a URL, or contain a password
    recipe_keys   what the key on a lease is for
    times         the times in links, and the time between two events
    charts        the geometry of line charts and of the wait graph
    timeline      the geometry of a lock's timeline
    commands      the command line that a dialog shows
    line_endings  restores the line endings of an edited value
"""

from coord.console.app import Console

__all__ = ["Console"]
