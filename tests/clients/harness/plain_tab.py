"""A tab of Chromium that can really be hidden.

Playwright emulates the focus in each of its pages, so those are always visible. It leaves the tabs of the browser's
default context alone, and this one is driven there through the DevTools protocol.
"""

import json
from typing import Any

from playwright.sync_api import Browser

from .wait import until

LIMIT_S = 30.0


class PlainTab:
    def __init__(self, browser: Browser, url: str) -> None:
        self._browser = browser.new_browser_cdp_session()
        self._browser.on("Target.receivedMessageFromTarget", self._on_message)
        self._answers: dict[int, Any] = {}
        self._calls = 0
        self._target = self._browser.send("Target.createTarget", {"url": url})["targetId"]
        self._session = self._browser.send("Target.attachToTarget", {"targetId": self._target})["sessionId"]

    def _on_message(self, event: dict[str, Any]) -> None:
        message = json.loads(event["message"])
        if "id" in message:
            self._answers[message["id"]] = message

    def evaluate(self, expression: str) -> Any:
        """The value of a JavaScript expression, or None while the page is loading."""
        self._calls += 1
        parameters = {"expression": expression, "returnByValue": True}
        message = json.dumps({"id": self._calls, "method": "Runtime.evaluate", "params": parameters})
        self._browser.send("Target.sendMessageToTarget", {"sessionId": self._session, "message": message})

        def answer() -> Any:
            # Playwright delivers events only during a call.
            self._browser.send("Browser.getVersion")
            return self._answers.pop(self._calls, None)

        return until(answer, expression, LIMIT_S).get("result", {}).get("result", {}).get("value")

    def text(self) -> str:
        return self.evaluate("document.querySelector('main')?.innerText") or ""

    def wait_text(self, wanted: str) -> None:
        until(lambda: wanted in self.text(), self.text, LIMIT_S)

    def _set_window(self, state: str, visibility: str) -> None:
        window = self._browser.send("Browser.getWindowForTarget", {"targetId": self._target})["windowId"]
        self._browser.send("Browser.setWindowBounds", {"windowId": window, "bounds": {"windowState": state}})
        until(lambda: self.evaluate("document.visibilityState") == visibility, f"a {visibility} tab", LIMIT_S)

    def hide(self) -> None:
        self._set_window("minimized", "hidden")

    def show(self) -> None:
        self._set_window("normal", "visible")

    def close(self) -> None:
        self._browser.send("Target.closeTarget", {"targetId": self._target})
        self._browser.detach()
