"""A tab with the node's dashboard in Debian's Chromium, operated by keyboard."""

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from importlib.resources import files
from pathlib import Path

from playwright.sync_api import Browser, Locator, expect, sync_playwright

from processes import SECONDS

AXE = files("axe_playwright_python").joinpath("axe.min.js").read_text()
VIOLATIONS = """async () => (await axe.run({ preload: false, resultTypes: ["violations"] })).violations
    .flatMap(({ id, nodes }) => nodes.map((node) => `${id}: ${node.html} ${node.failureSummary}`))"""
WIDE, NARROW = 1200, 320

expect.set_options(timeout=SECONDS * 1000)


@contextmanager
def launch_chromium() -> Iterator[Browser]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
        with closing(browser):
            yield browser


class Tab:
    """`errors` collects console errors, exceptions, and requests to other origins. `urls` has all requests."""

    def __init__(self, browser: Browser, url: str) -> None:
        self.page = page = browser.new_page(viewport={"width": WIDE, "height": 800})
        self.origin, self.errors, self.urls = url.partition("#")[0], [], []
        page.set_default_timeout(SECONDS * 1000)
        page.on("console", lambda message: message.type == "error" and self.errors.append(message.text))
        page.on("pageerror", lambda error: self.errors.append(error.stack))
        page.on("request", lambda request: self.urls.append(request.url))
        page.on("request", lambda request: request.url.startswith(self.origin) or self.errors.append(request.url))
        # Playwright intercepts the file chooser only some time after it has got a listener.
        page.on("filechooser", lambda _: None)
        page.goto(url)

    def find(self, role: str, name: str) -> Locator:
        return self.page.get_by_role(role, name=name, exact=True)

    def rows(self, table: str, text: str = "") -> Locator:
        return self.find("table", table).locator("tbody tr").filter(has_text=text)

    def sees(self, text: str) -> None:
        expect(self.page.get_by_text(text).filter(visible=True).first).to_be_visible()

    def press(self, role: str, name: str, key: str = "Enter") -> None:
        self._reach(self.find(role, name))
        self.page.keyboard.press(key)

    def enter(self, label: str, text: str) -> None:
        self._reach(self.page.get_by_label(label, exact=True))
        self.page.keyboard.press("Control+a")
        self.page.keyboard.insert_text(text)
        self.page.keyboard.press("Enter")

    def go(self, screen: str) -> None:
        self.press("link", screen)
        expect(self.find("link", screen)).to_have_attribute("aria-current", "page")

    def upload(self, path: Path) -> None:
        with self.page.expect_file_chooser() as chooser:
            self.press("button", "Choose files", "Space")
        chooser.value.set_files(path)

    def download(self, button: str) -> tuple[str, bytes]:
        with self.page.expect_download() as download:
            self.press("button", button)
        self.urls.append(download.value.url)
        return download.value.suggested_filename, download.value.path().read_bytes()

    def audit(self, looks: list[tuple[str, int]]) -> None:
        """With each theme and width, axe finds nothing, and the page does not scroll sideways."""
        if not self.page.evaluate("'axe' in window"):
            self.page.evaluate(AXE)
        for theme, width in looks:
            self.page.emulate_media(color_scheme=theme)
            self.page.set_viewport_size({"width": width, "height": 800})
            assert self.page.evaluate(VIOLATIONS) == [], (theme, width)
            assert self.page.evaluate("document.documentElement.scrollWidth") <= width

    def _reach(self, target: Locator) -> None:
        expect(target).to_be_visible()
        element = target.element_handle()
        next_key = """(target) => target !== document.activeElement && (target.compareDocumentPosition(
            document.activeElement) & Node.DOCUMENT_POSITION_FOLLOWING ? "Shift+Tab" : "Tab")"""
        for _ in range(200):
            if not (key := element.evaluate(next_key)):
                return
            self.page.keyboard.press(key)
        raise AssertionError(f"the Tab key does not reach {target}")
