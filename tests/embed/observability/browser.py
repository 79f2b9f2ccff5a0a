#!/usr/bin/env python3
"""browser.py URL TEXT PREFIX: checks a status page in Chromium, as a desktop and as a phone, and saves PREFIX-DEVICE.png.

It needs chromium on the PATH, and `pip install playwright axe-playwright-python`.
"""

import shutil
import sys

from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import sync_playwright

DEVICES = {
    "desktop": {"viewport": {"width": 960, "height": 600}, "color_scheme": "light"},
    "phone": {"viewport": {"width": 340, "height": 640}, "color_scheme": "dark", "is_mobile": True},
}


def check(page, url, text, screenshot):
    requests, complaints = [], []
    page.on("request", lambda request: requests.append(request.url))
    page.on("console", lambda message: complaints.append(message.text))
    page.goto(url)
    assert requests == [url] and not complaints, (requests, complaints)
    assert text in page.inner_text("main")
    assert page.evaluate("document.documentElement.scrollWidth") <= page.viewport_size["width"], "it scrolls sideways"
    page.screenshot(path=screenshot, full_page=True)
    accessibility = Axe().run(page)
    assert accessibility.violations_count == 0, accessibility.generate_report()
    for link in page.locator("a").all_inner_texts():
        page.keyboard.press("Tab")
        assert page.evaluate("document.activeElement.innerText") == link
    with page.expect_navigation() as last_link:
        page.keyboard.press("Enter")
    assert "problems" in last_link.value.json()


def main(url, text, prefix):
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        for device, options in DEVICES.items():
            check(browser.new_page(**options), url, text, f"{prefix}-{device}.png")


if __name__ == "__main__":
    main(*sys.argv[1:])
