"""Headless Chromium on the web console."""

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from playwright.sync_api import Browser, ConsoleMessage, Dialog, Locator, Request, expect, sync_playwright

from .broker import Broker
from .secured import SecuredNode

LIMIT_MS = 30_000
WIDE, NARROW = (1440, 900), (360, 740)
# A name that the browser resolves to loopback, as DNS rebinding would.
REBOUND = "rebound.test"
# Each window would load the address bar's popups and a spare renderer, which more than doubles the CPU time of a tab.
UNUSED_FEATURES = ["WebUIOmniboxPopup", "WebUIOmniboxAimPopup", "SpareRendererForSitePerProcess"]
# Chromium reads only the last `--disable-features`, so this repeats what Playwright disables on Linux.
PLAYWRIGHT_DISABLES = [
    "AimEnabled",
    "AvoidCorsURLLoaderRestartOnRedirect",
    "AvoidUnnecessaryBeforeUnloadCheckSync",
    "DestroyProfileOnBrowserClose",
    "HttpsFirstBalancedModeAutoEnable",
    "HttpsUpgrades",
    "LensOverlay",
    "MediaRouter",
    "NetworkTimeServiceQuerying",
    "OptimizationHints",
    "PaintHolding",
    "PreconnectToSearch",
    "SuppressFullscreenFromUnfocusedView",
    "ThirdPartyStoragePartitioning",
]
ARGUMENTS = [
    "--disable-gpu",
    f"--disable-features={','.join(UNUSED_FEATURES + PLAYWRIGHT_DISABLES)}",
    # No other name resolves, so the browser's own services reach nothing.
    f"--host-resolver-rules=MAP {REBOUND} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
PAGES = {
    "/": "Overview",
    "/messages": "Messages",
    "/topics": "Topics",
    "/groups": "Consumer groups",
    "/devices": "Devices",
    "/subscriptions": "Subscriptions",
    "/retained": "Retained",
    "/routes": "Routes",
    "/users": "Users",
    "/acls": "ACLs",
    "/denials": "Denials",
    "/traces": "Traces",
    "/bans": "Bans",
    "/configs": "Broker configs",
    "/links": "Links",
    "/backups": "Backups",
    "/quotas": "Quotas",
}


class Console:
    """One tab. `faults` collects script errors, CSP violations, dialogs and requests to other hosts. A failed
    request is one too, unless the test has put its status or error into `expected`.
    """

    def __init__(self, browser: Browser, node: Broker, size: tuple[int, int] = WIDE, **options: Any) -> None:
        self.origin = f"{'https' if isinstance(node, SecuredNode) else 'http'}://{node.host}:{node.ports['admin']}"
        self.faults: list[str] = []
        self.expected: set[str] = set()
        self.context = browser.new_context(
            viewport={"width": size[0], "height": size[1]}, ignore_https_errors=True, **options
        )
        self.context.set_default_timeout(LIMIT_MS)
        self.page = self.context.new_page()
        self.page.on("console", self._on_message)
        self.page.on("request", self._on_request)
        self.page.on("pageerror", lambda error: self.faults.append(f"uncaught: {error}"))
        self.page.on("dialog", self._on_dialog)
        self.main, self.dialog = self.page.get_by_role("main"), self.page.get_by_role("dialog")

    def _on_message(self, message: ConsoleMessage) -> None:
        is_expected = message.text.startswith("Failed to load") and any(it in message.text for it in self.expected)
        if message.type in ("error", "warning") and not is_expected:
            self.faults.append(f"{message.text} at {message.location['url'][:200]}")

    def _on_dialog(self, dialog: Dialog) -> None:
        self.faults.append(f"the browser shows a dialog of the type {dialog.type}: {dialog.message}")
        # An open dialog would block the page until the test's time limit.
        dialog.dismiss()

    def _on_request(self, request: Request) -> None:
        if not request.url.removeprefix("blob:").startswith(f"{self.origin}/"):
            self.faults.append(f"a request to {request.url}")

    def open(self, path: str, /, **query: object) -> None:
        self.page.goto(f"{self.origin}/#{path}" + (f"?{urlencode(query)}" if query else ""))

    def settle(self) -> None:
        """Waits until the page has all its data."""
        expect(self.page.locator("h1")).to_be_visible()
        expect(self.page.locator(".loading, [aria-busy=true]")).to_have_count(0)

    def log_in(self, user: str, password: str) -> None:
        self.fill(self.main, {"User": user})
        self.main.locator("[name=password]").fill(password)
        self.page.keyboard.press("Enter")

    def fill(self, scope: Locator, values: dict[str, str]) -> None:
        """Types into fields, or picks the options of selects, by their labels."""
        for label, value in values.items():
            field = scope.get_by_label(label, exact=True)
            if field.evaluate("field => field.tagName") == "SELECT":
                field.select_option(value)
            else:
                field.fill(value)

    def press(self, name: str, scope: Locator | None = None) -> None:
        (scope or self.main).get_by_role("button", name=name, exact=True).click()

    def submit(self, button: str, values: dict[str, str] | None = None) -> None:
        """Fills in the open dialog and sends it."""
        self.fill(self.dialog, values or {})
        self.press(button, self.dialog)

    def rows(self, table: str) -> Locator:
        return self.page.get_by_role("table", name=table, exact=True).locator("tbody tr")

    def row(self, table: str, text: str) -> Locator:
        return self.rows(table).filter(has_text=text)

    def region(self, name: str) -> Locator:
        return self.page.get_by_role("region", name=name, exact=True)

    def tile(self, name: str) -> Locator:
        """A figure of the overview that leads to its page."""
        return self.region("Fleet").get_by_role("link", name=re.compile(f"^{name} "))

    def drag(self, plot: Locator, start: float, end: float) -> None:
        """Drags across a plot, between two shares of its width."""
        area = plot.locator(".u-over")
        area.scroll_into_view_if_needed()
        box = area.bounding_box()
        assert box
        middle = box["y"] + box["height"] / 2
        self.page.mouse.move(box["x"] + box["width"] * start, middle)
        self.page.mouse.down()
        self.page.mouse.move(box["x"] + box["width"] * end, middle)
        self.page.mouse.up()

    def fact(self, name: str, scope: Locator | None = None) -> Locator:
        """The value beside a name."""
        term = (scope or self.main).locator("dt").filter(has_text=re.compile(f"^{re.escape(name)}$"))
        return term.locator("+ dd")

    def overflow(self) -> int:
        """How many pixels the page, a card or a dialog can scroll sideways."""
        widths = "all => Math.max(...all.map(one => one.scrollWidth - one.clientWidth))"
        return int(self.page.locator("html, dialog, .card").evaluate_all(widths))

    def look(self, name: str) -> None:
        """Checks that the page fits its window, and saves it in light and dark if BROKER_SCREENSHOTS is set."""
        assert self.overflow() == 0, name
        if directory := os.environ.get("BROKER_SCREENSHOTS"):
            for scheme in ("dark", "light"):
                self.page.emulate_media(color_scheme=scheme)
                self.page.screenshot(path=Path(directory) / f"{name}-{scheme}.png")


def cell(row: Locator, column: str) -> Locator:
    return row.locator(f"td[data-label='{column}']")


@contextmanager
def launched() -> Iterator[Browser]:
    path = shutil.which("chromium")
    assert path, "no chromium on the path: run scripts/install-clients"
    expect.set_options(timeout=LIMIT_MS)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=path, args=ARGUMENTS)
