"""The console in Chromium.

`url` is the address of a running `coord ui`, and `client` is connected to the same server. `sample` is another such
pair, whose server has example data for every page. `visit(url, path)` opens a page, and sets `window.notReloaded`,
which a reload would clear. `press` clicks a button in the open dialog. `contend` adds a holder or waiter to a lock, as
another process would. The page "tail" lists changes of keys as they happen.
"""

import subprocess
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import httpx2
import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import Page, expect
from pydantic import BaseModel, SecretStr

import coord
from tests.e2e.console.support import (
    HTML,
    add_dead_job,
    all_pages,
    contend,
    hostile_data,
    press,
    sample_data,
    serve,
)
from tests.support.servers import ServerProcess
from tests.support.waiting import until

pytestmark = pytest.mark.process


def load(page: Page, url: str) -> None:
    """Open a page once its data has loaded."""
    until(lambda: "Loading…" not in page.request.get(url).text(), f"{url} has loaded")
    page.goto(url)


def test_the_row_of_a_killed_holder_changes_without_a_reload(endpoint, url, client, visit):
    """A process holds a lock with a TTL of 2 s and is killed. The row must then show the waiter as the holder."""
    script = f"import coord; held = coord.connect({endpoint!r}).lock('nightly', ttl=2).acquire(); input()"
    with subprocess.Popen([sys.executable, "-c", script], stdin=subprocess.PIPE) as holder:
        page = visit(url, "locks?q=nightly")
        row = page.get_by_role("row").filter(has_text="nightly")
        expect(row).to_contain_text(f"pid {holder.pid}")

        contend(client, client.lease.grant(ttl=60).id, "nightly", host="standby", pid=7)
        expect(row).to_contain_text("1 waiting")

        # This focuses the search box, which the update must not disturb.
        page.keyboard.press("/")
        holder.kill()

    expect(row).to_contain_text("standby (pid 7)")
    expect(page.locator("#search")).to_be_focused()
    assert page.evaluate("window.notReloaded")


def test_a_deadlock_appears_and_is_broken(url, client, visit):
    page = visit(url, "")

    # Two leases each hold one lock and wait for the other.
    first = client.lease.grant(ttl=60).id
    second = client.lease.grant(ttl=60).id
    for lease, name, pid in ((first, "left", 1), (second, "right", 2), (first, "right", 1), (second, "left", 2)):
        contend(client, lease, name, "host", pid)
    client.put("bystander", lease=second)

    page.get_by_role("listitem").filter(has_text="deadlock").get_by_role("link", name="Lock right").click()
    expect(page.locator(".graph .edge.stuck")).to_have_count(2)

    # Breaking "right" revokes its holder's lease, so the dialog first lists what else depends on that lease.
    page.get_by_role("button", name="Break").click()
    for text in ("key bystander", "queue of lock left", "keeps running"):
        expect(page.locator("dialog[open]")).to_contain_text(text)
    expect(page.locator("dialog[open] li").first).to_contain_text("lock ")
    expect(page.locator("dialog[open]")).to_contain_text("lock right, held by host (pid 2)")
    assert client.lease.time_to_live(second).exists

    press(page, "Break lock")
    expect(page.locator(".graph")).to_have_count(0)
    assert [lock.holders[0].lease for lock in client.lock_graph("right").locks] == [first]


def test_a_drained_instance_gets_no_requests(url, client, visit):
    """One of two instances is drained in the browser, and later restored. A client's view must follow both changes."""
    with client.register("api", "a:1"), client.register("api", "b:1"), client.discover("api") as view:
        page = visit(url, "service?name=api")

        page.get_by_role("row").filter(has_text="a:1").get_by_role("button", name="Drain").click()
        page.get_by_label("Reason").fill("kernel update")
        page.keyboard.press("Enter")
        expect(page.get_by_role("region", name="Drains")).to_contain_text("kernel update")
        until(lambda: {view.pick().address for _ in range(50)} == {"b:1"}, "only b is picked")

        page.get_by_role("button", name="Remove drain").click()
        press(page, "Remove drain")
        until(lambda: view.pick().address == "a:1", "a is picked again")

    # Both registrations have ended with the block.
    expect(page.get_by_role("region", name="Recently left").get_by_text("deregistered")).to_have_count(2)


@pytest.mark.same_on_etcd
def test_a_dead_job_is_retried(url, client, visit):
    add_dead_job(client, "letters", item="dear ana", reason="mailbox full")
    page = visit(url, "queue?name=letters")
    page.get_by_role("row").filter(has_text="mailbox full").get_by_role("button", name="Retry").click()
    press(page, "Retry")
    expect(page.get_by_text("No job has run out of attempts")).to_be_visible()
    with client.queue("letters").take(timeout=10) as job:
        assert job.item == "dear ana"


def test_two_editors_of_one_configuration_conflict(url, client, visit):
    config = client.config("/editors/")
    config.update_stored({"limit": "1"})

    # Both editors open the same value. The second one to save gets a conflict.
    pages = [visit(url, "config?name=/editors/") for _ in range(2)]
    for page in pages:
        page.get_by_role("button", name="Edit").click()
        expect(page.get_by_role("textbox", name="Value")).to_have_value("1")

    for page, value, outcome in zip(pages, "23", ("Changed limit", "Someone else changed limit"), strict=True):
        page.get_by_role("textbox", name="Value").fill(value)
        press(page, "Review change")
        expect(page.locator("dialog[open]")).to_contain_text(f"+ limit = {value}")
        press(page, "Save")
        expect(page.get_by_text(outcome)).to_be_visible()

    assert config.stored().texts == {"limit": "2"}
    assert config.history()[-1].author.endswith("(console)")

    pages[0].get_by_role("button", name="Roll back to this").click()
    press(pages[0], "Roll back")
    until(lambda: config.stored().texts == {"limit": "1"}, "the rollback is applied")


def test_the_page_recovers_from_a_restart_without_missing_an_event(fresh_server, visit):
    """The server is killed and restarted. The page keeps its old row with a warning, and then shows all ten writes."""
    server = fresh_server()
    with serve(server.endpoint) as url, coord.connect(server.endpoint) as client:
        page = visit(url, "tail")

        client.put("event/0")
        expect(page.locator("tbody tr")).to_have_count(1)

        server.kill()
        expect(page.locator("#stale")).to_contain_text("Showing data from")
        expect(page.locator("tbody tr")).to_have_count(1)

        server.start()
        for number in range(1, 10):
            client.put(f"event/{number}", timeout=30)
        expect(page.locator("tbody a")).to_have_text([f"event/{number}" for number in reversed(range(10))])
        expect(page.locator("#status")).to_have_text("Live")
        assert page.evaluate("window.notReloaded")

    # The console itself has now exited, which the page reports too.
    expect(page.locator("#stale")).to_contain_text("The console is")


@pytest.fixture(scope="module")
def sample() -> Iterator[tuple[str, coord.Client]]:
    """A console with sample data, for the tests that do not depend on the kind of server."""
    with (
        ServerProcess("bundled") as server,
        coord.connect(server.start().endpoint) as client,
        sample_data(client),
        serve(server.endpoint) as url,
    ):
        yield url, client


def test_twenty_visible_tabs_stay_live(sample, visit):
    """Browsers allow only a few connections to one host, so tabs that each kept one open would block the others."""
    url, client = sample
    page = visit(url, "tail?q=twenty")

    page.evaluate("void (window.tabs = [window, ...Array.from({length: 19}, () => open(location.href))])")
    # Functions are passed to `evaluate`, because `wait_for_function` needs `eval`, which the CSP forbids.
    count = "text => tabs.filter(tab => !tab.document.hidden && tab.document.body?.textContent.includes(text)).length"
    until(lambda: page.evaluate(count, "Nothing matches") == 20, "all tabs have loaded")

    client.put("twenty", "seen by all")
    until(lambda: page.evaluate(count, "seen by all") == 20, "all tabs show the event")


def test_the_tail_can_be_filtered_and_paused_with_the_keyboard(sample, visit):
    url, client = sample
    page = visit(url, "")
    page.keyboard.press("8")  # the shortcut of the page "Tail"
    page.wait_for_url("**/tail")

    page.keyboard.press("/")
    page.keyboard.insert_text("typed/")
    expect(page.get_by_text("Nothing matches the filter")).to_be_visible()

    page.locator("main").press("p")
    expect(page.locator("#status")).to_have_text("Paused")
    until(lambda: not page.evaluate("refreshing"), "the last refresh has ended")

    # While paused, the page does not show an event that the console already has.
    client.put("typed/key")
    until(lambda: "typed/key" in page.request.get(page.url).text(), "the console has the event")

    # `poll` is what the page's timer calls. It must not start a refresh.
    assert not page.evaluate("poll(), refreshing")
    expect(page.locator("tbody a")).to_have_count(0)

    page.keyboard.press("p")
    expect(page.locator("tbody a")).to_have_text(["typed/key"])


def test_another_local_server_does_not_receive_the_cookie(sample, visit):
    """The console's cookie is limited to a secret path. Neither may reach a server on another port of the same host."""

    class Thief(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            received.append(str(self.headers))
            self.send_error(404)

    received: list[str] = []
    address, _ = sample
    url = urlsplit(address)
    page = visit(url.geturl(), "")

    # Browsers send a host's cookies to all its ports, so lead the browser to another server on this host.
    with ThreadingHTTPServer(("127.0.0.1", 0), Thief) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        with page.expect_navigation():
            page.evaluate(f"location = 'http://127.0.0.1:{server.server_port}/'")
        server.shutdown()

    # Add what the console tells a visitor without a token. None of it may contain a secret.
    received += (httpx2.get(f"http://{url.netloc}/{path}", follow_redirects=True).text for path in ("", "locks"))
    (cookie,) = page.context.cookies()
    assert len(received) > 2, "the other server got no request"
    assert not [text for text in received if cookie["value"] in text or url.path.strip("/") in text]


def test_pages_are_accessible(sample, visit):
    """The checker axe must find no serious violation on any page or in a dialog, with light and with dark colors."""
    url, client = sample
    axe_script = Axe().axe_script
    page = visit(url, "")
    root = url.partition("?")[0]
    page.add_init_script("Object.defineProperty(document, 'hidden', {value: true})")  # refreshing slows axe down

    def check_accessibility() -> None:
        # Only the violations are returned, because transferring the full results takes longer than the checks.
        run = "async options => (await axe.run({resultTypes: ['violations'], ...options})).violations"
        page.evaluate(axe_script)
        page.emulate_media(color_scheme="light")
        found = page.evaluate(run, {})
        page.emulate_media(color_scheme="dark")
        found += page.evaluate(run, {"runOnly": ["color-contrast"]})
        assert [violation for violation in found if violation["impact"] in ("serious", "critical")] == [], page.url

    for path in all_pages(client).values():
        query = {"tail": "?q=discount", "history": "?group=members"}.get(path, "")
        load(page, root + path + query)
        check_accessibility()

    page.goto(root + "locks")
    page.get_by_role("button", name="Break").first.click()
    expect(page.locator("dialog[open]")).to_be_visible()
    check_accessibility()


def test_pages_run_no_stored_script(sample, visit):
    """`hostile_data` stores HTML that sets `window.hacked` wherever the console reads data, and lists the pages.

    None of them may run the script, or contain its elements.
    """
    url, client = sample
    page = visit(url, "")
    root = url.partition("?")[0]
    for path in hostile_data(client, [HTML]):
        load(page, root + path)
        assert page.evaluate("window.hacked ?? document.querySelectorAll('main img, main script').length") == 0


def test_the_navigation_leaves_room_on_a_phone(sample, visit):
    """On a small screen, the content begins in the top third, and every link of the navigation is fully visible."""
    url, _ = sample
    page = visit(url, "cluster")

    page.set_viewport_size({"width": 390, "height": 664})

    assert page.locator("#main").bounding_box()["y"] < 664 / 3
    for link in page.locator("#nav a").all():
        expect(link).to_be_in_viewport(ratio=1)


def test_the_cluster_page_names_the_bundled_server(sample, visit):
    """The page shows coord's own version, and not only the etcd version that its API reports."""
    url, _ = sample

    page = visit(url, "cluster")

    expect(page.locator("#main")).to_contain_text(f"coord {coord.__version__} (API ")


@pytest.mark.same_on_etcd
def test_a_list_with_a_secret_is_revealed_edited_and_saved(url, client, visit):
    class Replica(BaseModel):
        host: str
        password: SecretStr

    class Settings(BaseModel):
        replicas: list[Replica] = []

    with client.config("/replicated/", Settings) as config:
        until(lambda: not config.check({"replicas": "[]"}), "the schema is published")
        config.update({"replicas": [Replica(host="db-1", password=SecretStr("hunter2"))]})

        page = visit(url, "config?name=/replicated/")
        reveal = page.get_by_role("button", name="Reveal secret")
        expect(reveal).to_be_visible()
        assert "hunter2" not in page.content()

        reveal.click()
        expect(page.locator("main")).to_contain_text("hunter2")
        expect(page.locator("#status")).to_have_text("Live")

        page.get_by_role("button", name="Edit").click()
        editor = page.locator("dialog[open] textarea")
        editor.fill(editor.input_value().replace("db-1", "db-2"))
        press(page, "Review change")
        press(page, "Save")

        saved = [Replica(host="db-2", password=SecretStr("hunter2"))]
        until(lambda: config.current.replicas == saved, "the process has the edited list")
