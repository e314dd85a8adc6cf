"""Runs a real Chromium, and provides the checks that every dashboard page must pass."""

import contextlib
import shlex
import shutil
from urllib.parse import urlsplit

from tests.support.paths import REPO_ROOT

SCREENS = REPO_ROOT / "build/screens"
SIZES = {"laptop": {"width": 1440, "height": 900}, "phone": {"width": 390, "height": 844}}
TOO_WIDE = (
    "[...document.querySelectorAll('main *')].filter((e) => e.getBoundingClientRect().right > 320).map((e) "
    "=> e.tagName)"
)
TIMEOUT_MS = 60_000


def expect(subject):
    """Return Playwright's assertions for a page or a locator, with a timeout that suits a busy machine."""
    from playwright import async_api  # noqa: PLC0415 - only this suite installs it

    async_api.expect.set_options(timeout=TIMEOUT_MS)
    return async_api.expect(subject)


@contextlib.asynccontextmanager
async def chromium(folder, *, enter=()):
    """Yield a browser. `enter` is a command prefix that runs it in the network of a lab machine."""
    from playwright.async_api import async_playwright  # noqa: PLC0415 - only this suite installs it

    program = folder / "chromium"
    program.write_text(f'#!/bin/sh\nexec {shlex.join([*enter, shutil.which("chromium")])} "$@"\n')
    program.chmod(0o700)
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program, args=["--disable-gpu"])
        try:
            yield browser
        finally:
            await browser.close()


@contextlib.asynccontextmanager
async def visit(browser, url, *, failing_requests=False):
    """Open a dashboard URL and yield the page.

    The page must not log to the console or contact another host.

    Args:
        browser: The browser from `chromium`.
        url: The sign-in URL.
        failing_requests: Whether to allow the messages that Chromium itself logs for failed requests.
    """
    context = await browser.new_context(viewport=SIZES["laptop"], ignore_https_errors=True)
    context.set_default_timeout(TIMEOUT_MS)
    page = await context.new_page()
    console_messages = []
    hosts = set()
    page.on("console", lambda message: console_messages.append(message.text))
    page.on("pageerror", lambda error: console_messages.append(error.stack))
    page.on("request", lambda request: hosts.add(urlsplit(request.url).netloc))
    try:
        await page.goto(url)
        await expect(page.locator(".live")).to_contain_text("Live")
        assert "code" not in page.url
        yield page
    except Exception:
        print(*console_messages[:10], await page.locator("body").inner_text(), sep="\n")
        raise
    finally:
        await context.close()
    unexpected = [
        text
        for text in console_messages
        if not (failing_requests and text.startswith("Failed to load resource"))
    ]
    assert not unexpected, unexpected
    assert hosts == {urlsplit(url).netloc}, hosts


async def navigate(page, path, heading):
    await page.evaluate("path => { location.hash = path; }", path)
    await expect(page.locator("h1")).to_contain_text(heading)


async def confirm(page, button):
    """Press a button of the open dialog, and wait until the dialog has closed."""
    await page.get_by_role("dialog").get_by_role("button", name=button, exact=True).click()
    await expect(page.locator("dialog")).to_have_count(0)


async def check_accessibility(page, name):
    """Check the page against WCAG 2.2 AA in both sizes and themes.

    The screenshots are saved in build/screens.
    """
    from axe_playwright_python.async_playwright import Axe  # noqa: PLC0415 - only this suite installs it

    rules = {
        "runOnly": ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"],
        "resultTypes": ["violations"],
        "preload": False,
    }
    await page.set_viewport_size({"width": 320, "height": 640})
    await page.evaluate(
        "() => new Promise((done) => requestAnimationFrame(() => requestAnimationFrame(done)))"
    )
    assert await page.evaluate("document.documentElement.scrollWidth") <= 320, (
        name,
        await page.evaluate(TOO_WIDE),
    )
    for size in ("phone", "laptop"):
        await page.set_viewport_size(SIZES[size])
        for theme in ("dark", "light"):
            await page.emulate_media(color_scheme=theme)
            await page.screenshot(path=SCREENS / f"{name}-{size}-{theme}.png", caret="initial")
            found = (await Axe().run(page, options=rules)).response["violations"]
            assert not [
                (each["id"], each["nodes"][0]["html"], each["nodes"][0]["failureSummary"]) for each in found
            ], (name, size, theme)
