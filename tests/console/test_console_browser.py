"""The console of a real cluster in a real browser."""

import json
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.console.served_cluster import ServedCluster, TlsNode
from tests.support.programs import python
from tests.support.real_processes import wait_until

pytestmark = [pytest.mark.console, pytest.mark.process]

LIVE = '#live[data-state="live"]'


def ready(page: Any) -> Any:
    """Wait until the state of the cluster is shown."""
    page.wait_for_selector(LIVE)
    page.wait_for_selector(".cell")
    return page


def wait_for_event(page: Any, text: str) -> None:
    """Wait for an event in the list of changes."""
    page.wait_for_selector(f'#timeline li:has-text("{text}")')


def owners(page: Any) -> dict[str, int]:
    """Return sign → number of cells with it."""
    signs = page.eval_on_selector_all(".cell", "cells => cells.map((cell) => cell.textContent)")
    return {sign: signs.count(sign) for sign in set(signs)}


@pytest.mark.parametrize("server", ["controller", "100-1"])
def test_every_server_shows_the_whole_cluster(cluster: ServedCluster, console: Any, server: str) -> None:
    page = ready(console(cluster.page(server)))
    assert owners(page) == {"100": 12, "200": 12}
    assert page.locator(".group").count() == 3
    assert page.locator('.role[data-role="leader"]').count() == 3
    assert page.locator("#figures").inner_text().split("\n")[:4] == ["configuration", "1", "groups", "2"]
    # On a busy machine, a server may have been blocked.
    troubles = page.locator("#troubles").inner_text()
    assert "does not answer" not in troubles and "no leader" not in troubles
    wait_for_event(page, "this server started watching")


def test_a_move_is_shown_without_a_reload(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page()))
    before = owners(page)
    shard = page.locator('.cell:text-is("100")').first.get_attribute("data-shard")
    cluster.kv("move", shard, "200")
    page.wait_for_selector(f'#s{shard}:text-is("200")')
    assert owners(page)["200"] == before["200"] + 1
    wait_for_event(page, f"shard {shard} from group 100 to group 200")
    cluster.kv("move", shard, "100")
    page.wait_for_selector(f'#s{shard}:text-is("100")')


def test_the_load_of_shards_is_shown(cluster: ServedCluster, console: Any) -> None:
    cluster.load(240, 100)
    page = ready(console(cluster.page()))
    page.get_by_label("Keys", exact=True).check()
    page.locator(".cell").filter(has_text=re.compile(r"^[1-9]\d*$")).first.wait_for()
    figures = page.eval_on_selector_all(".cell", "cells => cells.map((cell) => Number(cell.textContent))")
    assert sum(figures) == 240


def test_quotas_are_shown_while_there_are_any(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page()))
    assert page.locator("#quotas-title").is_hidden()
    cluster.kv("put", "shop/a", "x" * 3840)
    try:
        cluster.kv("quota", "set", "shop", "--prefix", "shop/", "--memory", "4K")
        page.wait_for_selector('#quotas tr:has-text("shop") .wrong:text-is("100%")')
        page.wait_for_selector('#troubles :text("quota shop is used up")')
    finally:  # other tests share the cluster
        cluster.kv("quota", "remove", "shop")
        cluster.kv("delete", "shop/a")
    page.wait_for_selector("#quotas-title", state="hidden")


def test_the_map_can_be_used_by_keyboard(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page()))
    page.locator("#map").focus()
    chosen = "document.querySelector('.cell[aria-selected=true]').dataset.shard"
    assert page.evaluate(chosen) == "0"
    page.keyboard.press("ArrowRight")
    assert page.evaluate(chosen) == "1"
    assert page.locator("#shard").inner_text().startswith("Shard 1, group 100")
    page.keyboard.press("End")
    assert page.evaluate(chosen) == "23"
    page.keyboard.press("ArrowRight")
    assert page.evaluate(chosen) == "23"
    page.keyboard.press("Home")
    page.keyboard.press("ArrowDown")
    assert page.evaluate(chosen) == str(page.evaluate("getComputedStyle(map).gridTemplateColumns.split(' ').length"))
    assert page.locator("#map").get_attribute("aria-activedescendant") == f"s{page.evaluate(chosen)}"
    page.keyboard.press("Tab")
    assert not page.evaluate("document.activeElement.closest('#map')"), "the map has one tab stop"


def test_the_focus_is_always_visible(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page()))
    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.className") == "skip"
    stops = 0
    while page.evaluate("document.activeElement !== document.body") and stops < 40:
        style = "getComputedStyle(document.activeElement).outlineStyle"
        inside = "getComputedStyle(document.activeElement.nextElementSibling ?? document.body).outlineStyle"
        cell = "getComputedStyle(document.querySelector('.cell[aria-selected=true]') ?? document.body).outlineStyle"
        assert "solid" in (page.evaluate(style), page.evaluate(inside), page.evaluate(cell))
        page.keyboard.press("Tab")
        stops += 1
    assert stops >= 6


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_contrast_in_both_schemes(cluster: ServedCluster, console: Any, scheme: str) -> None:
    """WCAG 2.1, 1.4.3: a contrast of 4.5 to 1 for every text."""
    page = ready(console(cluster.page(), color_scheme=scheme))
    assert page.evaluate((Path(__file__).parent / "contrast.js").read_text()) == []


def test_the_chosen_scheme_is_kept(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page(), color_scheme="light"))
    ground = "getComputedStyle(document.body).backgroundColor"
    light = page.evaluate(ground)
    for _ in range(2):
        page.locator("#theme").click()
    assert page.locator("#theme").inner_text() == "Theme: dark"
    assert page.evaluate(ground) != light
    page.reload()
    assert page.evaluate(ground) != light


def test_names_and_ids_for_assistive_technology(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page()))
    assert page.locator("html").get_attribute("lang") == "en"
    nameless = "[...document.querySelectorAll('button, input, select, [role=listbox], [role=option]')]" + (
        ".filter((each) => each.checkVisibility() && !each.textContent.trim() && !each.ariaLabel"
        " && !each.labels?.length && !each.getAttribute('aria-labelledby')).map((each) => each.outerHTML)"
    )
    assert page.evaluate(nameless) == []
    ids = page.evaluate("[...document.querySelectorAll('[id]')].map((each) => each.id)")
    assert len(ids) == len(set(ids))
    named = page.evaluate(
        "[...document.querySelectorAll('[aria-labelledby], [aria-describedby], [aria-activedescendant]')]"
        ".flatMap((each) => ['aria-labelledby', 'aria-describedby', 'aria-activedescendant']"
        ".map((name) => each.getAttribute(name)))"
    )
    assert {name for name in named if name} <= set(ids)
    assert page.locator("h1:visible, h2:visible, h3:visible").count() >= 8
    assert page.locator("[aria-live=polite]").count() >= 2


@pytest.mark.parametrize("width", [360, 768])
def test_a_narrow_screen_needs_no_horizontal_scrolling(cluster: ServedCluster, console: Any, width: int) -> None:
    page = ready(console(cluster.page(), viewport={"width": width, "height": 740}))
    assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_reduced_motion(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page(), reduced_motion="reduce"))
    page.evaluate("document.querySelector('.cell').classList.add('changed')")
    assert page.evaluate("getComputedStyle(document.querySelector('.cell')).animationName") == "none"


def test_a_killed_leader_is_shown(cluster: ServedCluster, console: Any) -> None:
    """The page shows the new leader, the silent server, and its return."""
    page = ready(console(cluster.page()))
    leader = cluster.leader(100)
    cluster.kill(leader)
    wait_for_event(page, "leads in term")
    wait_for_event(page, "does not answer")
    page.wait_for_selector('#attention:has-text("1 of the servers of group 100 does not answer")')
    assert page.locator('#g100 .role[data-role="silent"]').count() == 1
    page.wait_for_selector('#g100 .role[data-role="leader"]')
    cluster.start(leader)
    wait_for_event(page, "answers again")
    page.wait_for_selector('#attention:has-text("does not answer")', state="hidden")


@pytest.mark.may_log("ERR_")
def test_the_page_reconnects_to_a_restarted_server(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page("200-3")))
    cluster.kill("200-3")
    page.wait_for_selector('#live[data-state="lost"]')
    page.wait_for_selector('#notice:has-text("is not responding; retrying")')
    assert owners(page) == {"100": 12, "200": 12}, "the last known state is still shown"
    cluster.start("200-3")
    page.wait_for_selector(LIVE)
    assert page.locator("#notice").is_hidden()


def dialog(page: Any, name: str) -> Any:
    return page.locator(f"#{name}[open]")


def test_a_move_without_a_login(cluster: ServedCluster, console: Any) -> None:
    """A server without TLS: after pressing a button, anyone can move a shard."""
    page = ready(console(cluster.page()))
    page.locator("#s5").click()
    assert page.locator("#mover").is_hidden()
    page.get_by_role("button", name="Enable access").click()
    dialog(page, "login-dialog").get_by_role("button", name="Enable access").click()
    page.wait_for_selector("#mover:visible")
    page.locator("#taker").select_option("200")
    page.get_by_role("button", name="Plan the move").click()
    page.wait_for_selector('#plan-lines:has-text("from group 100 to group 200: 1 shard 5")')
    assert page.locator("#s5").inner_text().strip() == "100", "a plan changes nothing"
    dialog(page, "plan").get_by_role("button", name="Make the change").click()
    page.wait_for_selector('#s5:text-is("200")')
    page.locator("#taker").select_option("100")
    page.get_by_role("button", name="Plan the move").click()
    dialog(page, "plan").get_by_role("button", name="Make the change").click()
    page.wait_for_selector('#s5:text-is("100")')
    page.reload()
    page.get_by_role("button", name="Log out").click()
    page.wait_for_selector("#enter:has-text('Enable access')")


@pytest.mark.may_log("409")
def test_a_server_is_added_and_removed(cluster: ServedCluster, console: Any) -> None:
    """The plan says how many failures the group survives."""
    endpoint = cluster.start_joining(200, 4)
    page = ready(console(cluster.page()))
    assert page.get_by_role("button", name="Servers…").count() == 0
    page.get_by_role("button", name="Enable access").click()
    dialog(page, "login-dialog").get_by_role("button", name="Enable access").click()
    group = page.locator("#g200")

    def change(**fields: str) -> None:
        group.get_by_role("button", name="Servers…").click()
        page.wait_for_selector("#servers-plan:enabled")
        for label, value in fields.items():
            field = page.locator(f"#server-{label}")
            field.select_option(value) if label == "removed" else field.fill(value)
        page.get_by_role("button", name="Plan the change").click()

    change(node="4", endpoint=cluster.controller)
    dialog(page, "plan").get_by_role("button", name="Make the change").click()
    page.wait_for_selector('#plan-wrong:has-text("is node 1 of the controllers: it cannot join group 200")')
    dialog(page, "plan").get_by_role("button", name="Cancel").click()

    change(node="4", endpoint=endpoint)
    page.wait_for_selector('#plan-lines:has-text("voters 1, 2, 3, 4; survives the failure of 1")')
    dialog(page, "plan").get_by_role("button", name="Make the change").click()
    # The change begins an election, which the new server can win.
    group.locator("tr", has_text=endpoint).filter(has_text=re.compile("follower|leader")).wait_for()

    change(removed="4")
    page.wait_for_selector('#plan-lines:has-text("afterwards: voters 1, 2, 3; survives the failure of 1")')
    dialog(page, "plan").get_by_role("button", name="Make the change").click()
    group.locator(f'tr:has-text("{endpoint}")').wait_for(state="detached")


@pytest.mark.may_log("403")
def test_an_ended_session_is_reported(cluster: ServedCluster, console: Any) -> None:
    page = ready(console(cluster.page()))
    page.get_by_role("button", name="Enable access").click()
    dialog(page, "login-dialog").get_by_role("button", name="Enable access").click()
    page.locator("#g200").get_by_role("button", name="Remove…").click()
    page.wait_for_selector('#plan-lines:has-text("from group 200 to group 100: 12 shards")')
    dialog(page, "plan").get_by_role("button", name="Cancel").click()
    page.context.clear_cookies()
    page.locator("#g200").get_by_role("button", name="Remove…").click()
    page.wait_for_selector('#plan-wrong:has-text("not logged in, or the login has expired")')
    assert owners(page) == {"100": 12, "200": 12}


def show_keys(page: Any, prefix: str) -> Any:
    """Search for keys; return the locator of their rows."""
    page.get_by_label("Key prefix").fill(prefix)
    page.get_by_role("button", name="Show keys").click()
    page.wait_for_selector('#keys-count:visible:not(:has-text("reading"))')
    return page.locator("#keys tbody tr")


def test_keys_are_shown_page_by_page(cluster: ServedCluster, console: Any) -> None:
    entries = [{"key": f"page/{number:03}", "value": "x"} for number in range(205)]
    cluster.kv("load", "-", feed="".join(json.dumps(entry) + "\n" for entry in entries))
    cluster.kv("put", "expires/1", "x", "--ttl", "500")
    page = ready(console(cluster.page("200-1")))
    assert page.get_by_role("button", name="Show keys").is_hidden()
    assert page.locator("#keys-closed").inner_text() == "Enable access to see keys."
    page.get_by_role("button", name="Enable access").click()
    dialog(page, "login-dialog").get_by_role("button", name="Enable access").click()
    assert show_keys(page, "page/").count() == 100
    for count in (200, 205):
        page.get_by_role("button", name="Show more keys").click()
        page.wait_for_selector(f'#keys-count:has-text("{count} keys")')
    assert page.locator("#keys .name").all_inner_texts()[1:] == [entry["key"] for entry in entries]
    assert page.locator("#keys-next").is_hidden()
    assert re.search(r"[78] min", show_keys(page, "expires/").inner_text())
    assert show_keys(page, "nothing/").count() == 0
    assert page.locator("#keys-count").inner_text() == "There are no keys with this prefix."


def test_keys_and_values_are_never_markup(cluster: ServedCluster, console: Any) -> None:
    """Control characters, which could hide or turn a part of a key, are shown as escapes."""
    key, value = "markup/<img src=x onerror=alert(1)>\u202e&amp;\n%2F", "<script>alert(2)</script>\n&lt;"
    cluster.kv("load", "-", feed=json.dumps({"key": key, "value": value}))
    page = ready(console(cluster.page("100-1")))
    page.on("dialog", lambda opened: pytest.fail(f"a script has run: {opened.message}"))
    page.get_by_role("button", name="Enable access").click()
    dialog(page, "login-dialog").get_by_role("button", name="Enable access").click()
    row = show_keys(page, "markup/<img")
    assert row.locator(".name").inner_text() == r"markup/<img src=x onerror=alert(1)>\u{202e}&amp;\n%2F"
    row.get_by_role("button").click()
    page.wait_for_selector("#keys pre")
    assert page.locator("#keys pre").text_content() == value
    assert page.locator("#keys img, #keys script").count() == 0


def queue_rows(page: Any) -> list[list[str]]:
    rows = "rows => rows.map(row => [...row.cells].map(cell => cell.textContent))"
    return page.locator("#queues tbody tr").evaluate_all(rows)


def test_queues_are_shown_with_their_counts(cluster: ServedCluster, console: Any) -> None:
    cluster.kv("queue", "add", "mail", "bad")
    cluster.kv("queue", "work", "mail", "--attempts-max", "1", "--wait", "0", "--", "false")
    for arguments in (["mail", "1"], ["mail", "2"], ["<img src=x>\n", "later", "--delay", "1h"]):
        cluster.kv("queue", "add", *arguments)
    page = ready(console(cluster.page("200-1")))
    assert page.locator("#queues-note").inner_text() == "Enable access to see queues."
    page.get_by_role("button", name="Enable access").click()
    dialog(page, "login-dialog").get_by_role("button", name="Enable access").click()
    page.get_by_role("button", name="Show queues").click()
    page.wait_for_selector("#queues table")
    later, (*mail, age) = queue_rows(page)
    assert later == [r"<img src=x>\n", "0", "0", "1", "0", ""]
    assert mail == ["mail", "2", "0", "0", "1"] and re.fullmatch(r"\d+ (s|min)", age)
    for name in ("mail", "<img src=x>\n"):
        cluster.kv("queue", "clear", name)
    page.wait_for_selector('#queues-note:has-text("There are no queues")')
    assert queue_rows(page) == []


@pytest.fixture(scope="session")
def tls_node(browser: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TlsNode]:
    with TlsNode(tmp_path_factory.mktemp("tls")) as node:
        node.begin()
        yield node


@pytest.mark.may_log("403")
def test_a_user_sees_only_keys_that_he_may_read(tls_node: TlsNode, console: Any) -> None:
    tls_node.kv("put", "bob/1", "x")
    tls_node.kv("put", "other/1", "x")
    secret = tls_node.kv("user", "set", "bob", "--reads", "bob/", "--new-secret").split()[-1]
    for name in ("own", "partly", "secret"):
        tls_node.kv("queue", "add", name, "job")
    page = ready(console(tls_node.address, ignore_https_errors=True))
    page.locator("#enter").click()
    page.get_by_label("Name").fill("bob")
    page.get_by_label("Password").fill(secret)
    dialog(page, "login-dialog").get_by_role("button", name="Log in").click()
    page.wait_for_selector('#enter:has-text("Log out bob")')
    assert show_keys(page, "").locator(".name").all_inner_texts() == ["bob/1"]
    assert page.locator("#keys-count").inner_text() == "1 key. You can read only keys that start with bob/."
    page.get_by_label("Key prefix").fill("other/")
    page.get_by_role("button", name="Show keys").click()
    page.wait_for_selector('#keys-wrong:has-text("user bob may not read keys with this prefix")')
    assert page.get_by_role("button", name="Remove…").count() == 0, "he may change nothing"
    tls_node.kv("user", "set", "bob", "--reads", "queue/{own}/", "--reads", "queue/{partly}/value/")
    page.get_by_role("button", name="Show queues").click()
    page.wait_for_selector("#queues table")
    assert [row[0] for row in queue_rows(page)] == ["own"]
    page.locator("#enter").click()
    page.wait_for_selector('#queues-note:has-text("Log in to see queues.")')
    assert queue_rows(page) == []


def test_failed_jobs_are_shown_as_text_and_changed_by_a_user_with_the_right(tls_node: TlsNode, console: Any) -> None:
    name, markup = "<b>é</b>", "<img src=x onerror=alert(1)>"
    prefix = f"queue/{{{name}}}/"
    for id in ("a" + markup, "b"):
        tls_node.kv("queue", "add", name, markup, "--id", id)
    tls_node.kv("queue", "work", name, "--attempts-max", "1", "--wait", "0", "--", "false")
    secret = tls_node.kv("user", "set", "eve", "--reads", prefix, "--new-secret").split()[-1]
    page = ready(console(tls_node.address, ignore_https_errors=True))
    page.locator("#enter").click()
    page.get_by_label("Name").fill("eve")
    page.get_by_label("Password").fill(secret)
    dialog(page, "login-dialog").get_by_role("button", name="Log in").click()
    page.get_by_role("button", name="Show queues").click()
    show, jobs = page.get_by_role("button", name=f"Show failed jobs in {name}"), page.locator("#failed-jobs li")
    show.click()
    page.wait_for_selector('#failed-note:has-text("You have read-only access to this queue.")')
    assert jobs.locator("strong").all_inner_texts() == ["a" + markup, "b"] and not jobs.locator("button, img").count()
    assert jobs.first.locator("pre").all_inner_texts() == ["false has ended with status 1", markup]
    assert re.search(r"1 attempt, failed on \d.*, worker \S+:\d+", jobs.first.inner_text())
    tls_node.kv("user", "set", "eve", "--reads", prefix, "--writes", prefix)
    while not jobs.locator("button").count():  # the server learns of the right
        show.click()
        page.wait_for_selector("#failed-jobs li")
    jobs.first.get_by_role("button", name="Retry").click()
    jobs.first.get_by_text("Queued again.").wait_for()
    page.once("dialog", lambda question: question.accept())
    jobs.last.get_by_role("button", name="Cancel the job").click()
    jobs.last.get_by_text("Deleted.").wait_for()
    show.wait_for(state="detached")
    assert tls_node.kv("queue", "jobs", name).split("\t")[:3] == ["a" + markup, "waiting", "0"]
    page.locator("#enter").click()
    page.wait_for_selector("#failed", state="hidden")


def test_a_user_sees_only_the_hot_keys_that_they_may_read(tls_node: TlsNode, console: Any) -> None:
    secret = tls_node.kv("user", "set", "eve", "--reads", "eve/", "--new-secret").split()[-1]
    admin = ready(console(tls_node.address, ignore_https_errors=True, client_certificates=[tls_node.certificate()]))
    page = ready(console(tls_node.address, ignore_https_errors=True))
    page.locator("#enter").click()
    page.get_by_label("Name").fill("eve")
    page.get_by_label("Password").fill(secret)
    page.locator("#login-do").click()
    path = tls_node.path / "hot.jsonl"
    path.write_text('{"key": "eve/hot", "value": "x"}\n{"key": "hidden/hot", "value": "x"}\n' * 10)

    def are_hot() -> bool:
        tls_node.kv("load", str(path))
        return "eve/hot" in page.content() and all(name in admin.content() for name in ("hidden/hot", "admin:alice"))

    wait_until(are_hot, "both pages show hot keys")
    assert "hidden/hot" not in page.content() and "alice" not in page.content()


def test_the_keys_come_first_on_a_small_store(cluster: ServedCluster, tls_node: TlsNode, console: Any) -> None:
    """With one group, the map of shards is many equal squares."""
    titles = ".columns .column:first-child h2"
    small, large = ready(console(tls_node.address, ignore_https_errors=True)), ready(console(cluster.page()))
    assert small.locator(titles).first.inner_text() == "Keys and values"
    assert large.locator(titles).first.inner_text() == "Shards"


@pytest.mark.may_log("status of 40")
def test_a_server_with_tls_needs_a_login(tls_node: TlsNode, console: Any) -> None:
    page = ready(console(tls_node.address, ignore_https_errors=True))
    button = page.locator("#enter")
    assert button.inner_text() == "Log in"
    button.click()
    page.get_by_label("Name").fill("root")
    page.get_by_label("Password").fill("wrong")
    dialog(page, "login-dialog").get_by_role("button", name="Log in").click()
    page.wait_for_selector('#login-error:has-text("the name or the password is wrong")')
    page.get_by_label("Password").fill(tls_node.secret)
    dialog(page, "login-dialog").get_by_role("button", name="Log in").click()
    page.wait_for_selector('#enter:has-text("Log out root")')
    [cookie] = page.context.cookies()
    assert (cookie["httpOnly"], cookie["secure"], cookie["sameSite"]) == (True, True, "Strict")
    page.locator("#g1").get_by_role("button", name="Remove…").click()
    page.wait_for_selector('#plan-wrong:has-text("this is the only group")')
    assert dialog(page, "plan").get_by_role("button", name="Make the change").is_disabled()
    act = """async ([path, asked]) => (await import("./requests.js")).post(path, asked).catch(String)"""
    assert "the only group" in page.evaluate(act, ["act", {"kind": "leave", "gid": 1, "configuration": 1}])
    page.evaluate(act, ["act", {"kind": "move", "shard": 0, "gid": 1, "configuration": 1}])
    [*_, record] = json.loads(tls_node.kv("audit", "--json"))["records"]
    assert record["caller"] == "user:root" and "move" in record["change"]
    assert tls_node.secret not in tls_node.log("node")


def test_a_certificate_of_an_administrator_needs_no_login(tls_node: TlsNode, console: Any) -> None:
    page = ready(console(tls_node.address, ignore_https_errors=True, client_certificates=[tls_node.certificate()]))
    page.wait_for_selector('#enter:has-text("Log out alice")')
    tls_node.kv("put", "certified/1", "x")
    assert show_keys(page, "certified/").count() == 1 and page.context.cookies() == []
    assert page.get_by_role("button", name="Remove…").count() == 1


def test_a_group_of_two_with_a_spare_loses_a_server(console: Any, tmp_path: Path) -> None:
    with ServedCluster(tmp_path) as cluster:
        cluster.begin()
        cluster.kv("member", "set", "100", "--replicas", "2")
        cluster.kv("member", "remove", "100", "3")
        cluster.kv("member", "add", "100", f"4={cluster.start_joining(100, 4, '--spare')}", "--timeout", "30")
        page = ready(console(cluster.page()))
        page.wait_for_selector(
            '#g100:has-text("two-server group"):has-text("survives 1 further failure, 2 with spares")'
        )
        page.wait_for_selector('#g100 .role[data-role="spare"]')
        cluster.kill("100-2")
        page.wait_for_selector('#troubles:has-text("group 100 is degraded")')
        assert page.locator("#g100 tbody tr").count() == 3
        page.close()  # else it logs the end of its server


@pytest.fixture
def large(browser: Any) -> Iterator[str]:
    """1,024 shards of 100 simulated groups."""
    process = subprocess.Popen(python("-m", "tests.console.fake_console", 100, 1024), stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    yield f"http://127.0.0.1:{process.stdout.readline().strip()}/console/"
    process.kill()
    process.wait()
    process.stdout.close()


def test_a_dead_host_is_named_with_its_servers(large: str, console: Any) -> None:
    page = ready(console(large))
    page.wait_for_selector('#troubles:has-text("unreachable: host g101, with a server of group 101")')
    assert page.locator("#hosts tbody tr").count() == 101
    # Each group runs on one host, so its host is marked as a single point of failure. The controller's is not.
    assert page.locator("#hosts .wrong").all_inner_texts() == ["3 of 3", "0 of 3", *["3 of 3"] * 97, "2 of 3"]


def test_a_large_cluster_stays_usable(large: str, console: Any) -> None:
    page = ready(console(large, viewport={"width": 360, "height": 740}))
    assert page.locator(".cell").count() == 1024
    assert page.locator(".group").count() == 101
    assert page.evaluate("document.documentElement.scrollWidth") <= 360
    page.get_by_label("Ops/s", exact=True).check()
    page.locator(".cell").filter(has_text=re.compile(r"^[1-9]\d{2,}$")).first.wait_for()
    page.locator("#map").focus()
    page.keyboard.press("End")
    assert page.locator("#shard").inner_text().startswith("Shard 1023, group 199")
    long_tasks = page.evaluate(
        "new Promise((done) => { let longest = 0; let last = performance.now();"
        " const step = () => { const now = performance.now(); longest = Math.max(longest, now - last); last = now; };"
        " const beat = setInterval(step, 10); setTimeout(() => { clearInterval(beat); done(longest); }, 3000); })"
    )
    assert long_tasks < 2000, "drawing does not block the page"
