"""In Chromium, a dialog saves what it has shown, keeps what was typed, and says why it did nothing."""

import subprocess
import sys
from contextlib import suppress

import pytest
from playwright.sync_api import Page, expect
from pydantic import SecretStr, create_model

from tests.e2e.console.pages import hidden_fields, loaded, mounted
from tests.e2e.console.support import contend, press
from tests.support.waiting import until

pytestmark = [pytest.mark.process, pytest.mark.same_on_etcd]


def dialog(page: Page):
    return page.locator("dialog[open]")


def edit(page: Page, value: str) -> None:
    """Type a value into the editor of the only field."""
    page.get_by_role("button", name="Edit").click()
    page.get_by_role("textbox", name="Value").fill(value)


def test_enter_opens_the_review_and_a_line_break_is_visible_there(url, client, visit):
    config = client.config("/enter/")
    config.update_stored({"host": "db1"})
    page = visit(url, "config?name=/enter/")

    for key, shown, saved in (("Enter", "db2", "db2"), ("Shift+Enter", r"db2\x0a", "db2\n")):
        edit(page, "db2")
        page.keyboard.press(key)
        if key != "Enter":
            press(page, "Review change")

        expect(dialog(page).locator("pre.good")).to_have_text(f"+ host = {shown}")
        page.keyboard.press("Enter")  # a repeated Enter neither saves nor cancels
        press(page, "Save")
        expect(dialog(page)).to_have_count(0)
        assert config.stored().texts == {"host": saved}


def test_the_review_shows_all_of_a_long_new_value(url, client, visit):
    client.config("/long/").update_stored({"text": "short"})
    page = visit(url, "config?name=/long/")

    edit(page, "x" * 4000 + "middle" + "x" * 4000)
    press(page, "Review change")

    expect(dialog(page).locator("pre.good")).to_contain_text("middle")


def test_the_review_of_a_rollback_shows_all_that_it_restores(client):
    config = client.config("/rollback/")
    texts = {f"field{number}": f"old{number:02}" for number in range(30)} | {"a": "x" * 4000 + "middle" + "x" * 4000}
    revision = config.update_stored(texts).revision
    config.update_stored(dict.fromkeys(texts, "new"))

    with mounted(client) as browser:
        review = loaded(browser, f"actions/rollback?name=/rollback/&to={revision}")

    assert [name for name, text in texts.items() if f"+ {name} = {text}<" not in review] == []


def test_a_long_review_opens_at_its_beginning(url, client, visit):
    for value in ("old", "new"):
        client.config("/tall/").update_stored({f"field{number}": value for number in range(20)})
    page = visit(url, "config?name=/tall/")

    page.get_by_role("button", name="Roll back to this").click()

    expect(dialog(page).locator("h2")).to_be_in_viewport()


def test_a_late_response_leaves_the_next_dialog_alone(url, client, visit):
    client.config("/late/").update_stored({"host": "db1"})
    page = visit(url, "config?name=/late/")
    edit(page, "db2")
    press(page, "Review change")
    expect(dialog(page)).to_contain_text("+ host = db2")

    held = []
    page.route("**/actions/save-field", lambda route: held.append(route))
    press(page, "Save")
    page.keyboard.press("Escape")
    edit(page, "typed")
    held[0].continue_()

    expect(page.locator("#toast")).to_contain_text("Changed host")
    assert page.get_by_role("textbox", name="Value").count() == 1
    expect(page.get_by_role("textbox", name="Value")).to_have_value("typed")


def test_a_double_click_does_not_skip_the_review(url, client, visit):
    """The second click of a double click has the count 2. It is aimed at Save, wherever that appears."""
    client.config("/double/").update_stored({"workers": "1"})
    page = visit(url, "config?name=/double/")
    edit(page, "2")
    press(page, "Review change")

    save = dialog(page).get_by_role("button", name="Save")
    save.hover()
    page.evaluate("addEventListener('submit', () => (window.submitted = true))")
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    assert not page.evaluate("window.submitted")

    save.click()
    until(lambda: client.config("/double/").stored().texts == {"workers": "2"}, "a single click saves")


@pytest.mark.parametrize("interference", ["put", "delete"])
def test_a_conflict_keeps_the_typed_value_for_another_review(url, client, visit, interference):
    config = client.config(f"/{interference}/")
    config.update_stored({"debug": "old"})
    page = visit(url, f"config?name=/{interference}/")
    edit(page, "typed")
    press(page, "Review change")
    expect(dialog(page)).to_contain_text("+ debug = typed")

    getattr(client, interference)(f"/{interference}/debug")
    press(page, "Save")
    expect(dialog(page).get_by_role("alert")).to_contain_text("Someone else changed")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("typed")

    press(page, "Review change")
    press(page, "Save")
    until(lambda: config.stored().texts == {"debug": "typed"}, "the second attempt is saved")


def test_a_secret_is_in_no_command_and_its_white_space_is_named(url, client, visit):
    client.config("/secret/").update_stored({"key": "old"})
    with client.config("/secret/", create_model("Settings", key=(SecretStr, ...))):
        page = visit(url, "config?name=/secret/")
        expect(page.get_by_role("button", name="Reveal secret")).to_be_visible()

        page.get_by_role("button", name="Add field").click()
        expect(dialog(page)).to_contain_text("Plain text for strings")
        press(page, "Cancel")

        edit(page, "new\n")
        press(page, "Review change")
        expect(dialog(page)).to_contain_text("ends with a space or a line break")
        press(page, "Cancel")

        page.get_by_role("button", name="Reveal secret").click()
        expect(page.get_by_role("button", name="Hide secret")).to_be_visible()
        edit(page, "new")
        press(page, "Review change")
        expect(dialog(page)).to_contain_text("+ key = new")
        expect(dialog(page).locator(".command")).to_have_count(0)


def test_a_deletion_is_called_one(url, client, visit):
    client.config("/deleted/").update_stored({"level": "1"})
    page = visit(url, "config?name=/deleted/")

    page.get_by_role("button", name="Delete").click()
    expect(dialog(page)).to_contain_text("Delete level of /deleted/?")
    press(page, "Delete")

    until(lambda: not client.config("/deleted/").stored().texts, "the field is deleted")


@pytest.mark.parametrize(("value", "deletes"), [("text", False), ("{}", True), ('{"a":NaN}', False)])
def test_the_review_names_the_fields_below_only_if_they_are_deleted(client, value, deletes):
    config = client.config(f"/below-{len(value)}/")
    config.update_stored({"db/host": "db1"})

    with mounted(client) as browser:
        review = loaded(browser, f"actions/save-field?name={config.prefix}&field=db&value={value}")
        browser.post("actions/save-field", data=hidden_fields(review))  # a plain value is refused

    assert ("<li>db/host" in review) == ("db/host" not in config.stored().texts) == deletes


def test_the_password_of_a_drained_address_is_in_no_command(client):
    with mounted(client) as browser:
        assert "data-copy" in loaded(browser, "actions/undrain?name=cache&instance=redis://db")
        assert "data-copy" not in loaded(browser, "actions/undrain?name=cache&instance=redis://app:hunter2@db")


def test_a_drain_names_its_address_and_keeps_its_reason_after_a_refusal(url, client, visit):
    with client.register("orders", "127.0.0.1:9002"):
        page = visit(url, "service?name=orders")
        page.get_by_role("button", name="Drain", exact=True).click()
        expect(dialog(page).locator("h2")).to_contain_text("127.0.0.1:9002")

        page.get_by_label("Reason").fill("kernel update")
        page.get_by_label("Duration").fill("4")
        press(page, "Drain")
        expect(dialog(page).get_by_role("alert")).to_contain_text("not a duration with a unit")

        page.get_by_label("Duration").fill("30 minutes")
        press(page, "Drain")
        expect(page.locator("#toast")).to_contain_text("127.0.0.1:9002 of orders: kernel update")

        (drain,) = client.drains("orders").list()
        assert drain.until == pytest.approx(drain.since + 1800, abs=1)
        assert "(console)" in drain.by
        assert "127.0.0.1:9002" in client.history("orders").events[-1].message


@pytest.mark.parametrize("address", ["127.0.0.1:9002", "amqp://app:hunter2@127.0.0.1:9002"])
def test_a_drain_follows_its_address_through_a_restart_or_is_refused(client, address):
    service = f"restarts-{len(address)}"
    with mounted(client) as browser:
        with client.register(service, address, id="first"):
            dialog = loaded(browser, f"actions/drain?name={service}&instance=first")
        assert "hunter2" not in dialog

        def submit(reason: str) -> str:
            return browser.post("actions/drain", data=hidden_fields(dialog) | {"reason": reason}).text

        with client.register(service, "127.0.0.1:9003", id="first"):
            assert "nothing was drained" in submit("crash loop")

        with client.register(service, address, id="second"):
            assert "enter a reason" in submit("   ")
            assert client.drains(service).list() == []

            assert submit("crash loop").startswith("Drained instance second")
            assert not client.instances(service)


def test_a_review_says_what_is_known_while_no_process_runs(client):
    def review(prefix: str, field: str) -> str:
        return browser.get(f"actions/save-field?name={prefix}&field={field}&value=eight").text

    client.config("/stopped/", defaults={"workers": 1}).open().close()
    with mounted(client) as browser:
        assert "valid integer" in review("/stopped/", "workers")
        assert "was not checked" in review("/never-started/", "workers")
        assert "slashes only between two names" in review("/stopped/", "/workers")


def test_a_break_is_attributed_to_the_console(url, client, visit):
    contend(client, client.lease.grant(ttl=600).id, "broken", host="web-1", pid=1)
    page = visit(url, "lock?name=broken")

    page.get_by_role("button", name="Break").click()
    press(page, "Break lock")

    expect(page.get_by_role("row").filter(has_text="broken by")).to_contain_text("(console)")


def test_an_action_that_does_nothing_says_why(url, client, visit):
    queue = client.queue("unique", max_attempts=1)
    queue.put("dies", unique_key="key", rerun=False)
    with suppress(ValueError), queue.take():
        raise ValueError
    queue.put("has the key now", unique_key="key", rerun=False)
    page = visit(url, "queue?name=unique")

    def confirm(button: str, label: str, meanwhile, reason: str) -> None:
        page.get_by_role("button", name=button, exact=True).click()
        expect(dialog(page)).to_be_visible()
        meanwhile()
        press(page, label)
        expect(dialog(page).get_by_role("alert")).to_contain_text(reason)
        press(page, "Close")

    confirm("Retry", "Retry", lambda: None, "another job has the same unique key")
    confirm("Purge", "Delete", queue.purge, "has no waiting job")
    confirm("Pause queue", "Pause", queue.pause, "already paused")


def test_the_jobs_of_a_crashed_worker_are_listed_and_purged(url, client, visit):
    queue = client.queue("crashed")
    queue.put_many(["a", "b", "c"])
    program = (
        f"import coord; queue = coord.connect({client.endpoints[0]!r}).queue('crashed')\n"
        "jobs = [queue.take(), queue.take()]; print(flush=True); input()"
    )
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        worker.stdout.readline()
        worker.kill()
    (lease,) = {job.lease for job in queue.in_progress()}
    client.lease.revoke(lease)  # instead of waiting for its expiry

    page = visit(url, "queue?name=crashed")
    expect(page.get_by_role("region", name="Ready").locator("tbody tr")).to_have_count(3)

    page.get_by_role("button", name="Purge").click()
    expect(dialog(page)).to_contain_text("Delete 3 waiting jobs")
    press(page, "Delete")
    expect(page.locator("#toast")).to_contain_text("Deleted 3 waiting jobs")
    assert queue.depth().total == 0


def test_a_refresh_keeps_the_focus_while_a_deadlock_comes_and_goes(url, client, visit):
    if not client.history("focus-a").has_times:
        pytest.skip("the page has no field From, because this server records no times")
    first, second = (client.lease.grant(ttl=600).id for _ in range(2))
    contend(client, first, "focus-a", "host", 1)
    contend(client, second, "focus-b", "host", 2)
    page = visit(url, "lock?name=focus-a")
    page.get_by_label("From").press_sequentially("0")

    contend(client, second, "focus-a", "host", 2)
    contend(client, first, "focus-b", "host", 1)
    expect(page.get_by_text("Deadlock.")).to_be_visible()
    page.keyboard.press("4")

    client.lease.revoke(second)
    expect(page.get_by_text("Deadlock.")).to_have_count(0)
    page.keyboard.press("5")

    expect(page.get_by_label("From")).to_have_value("045")
