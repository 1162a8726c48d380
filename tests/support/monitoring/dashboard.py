"""Operates the dashboard in a browser."""

from __future__ import annotations

import os
from pathlib import Path

from tests.support.monitoring.browser import Browser

TOKEN = "0123456789abcdef"
MARKUP = "<img src=nowhere onerror=document.title='taken'>"


def reload(browser: Browser, token: str) -> None:
    browser.evaluate(f"sessionStorage.setItem('token', {token!r}); window.isOld = true")
    browser.resize(1280, 800)
    browser.open(browser.evaluate("location.origin"))
    # The page's last request after loading fills this note.
    browser.wait_for("!window.isOld && document.getElementById('kept-note')?.textContent")


def forget_token(browser: Browser) -> None:
    browser.wait_for(f"{text_of('token-button')} === 'Forget token'")
    browser.evaluate("window.isOld = true; setTimeout(() => document.getElementById('token-button').click())")
    browser.wait_for("!window.isOld && document.getElementById('token-button')?.hidden === false")


def picture(browser: Browser, name: str) -> None:
    """Take a screenshot if PICTURES names a folder for it."""
    if folder := os.environ.get("PICTURES"):
        browser.picture(Path(folder, f"dashboard-{name}-phone.png"), 390, "light")
        browser.picture(Path(folder, f"dashboard-{name}.png"), 1280, "light")
        browser.resize(1280, 800)


def text_of(name: str) -> str:
    return f"document.getElementById('{name}').innerText"


def click(browser: Browser, text: str, within: str = "body", timeout: float = 20.0) -> None:
    """Wait for the button with this text or label, and click it."""
    buttons = f"[...document.querySelectorAll('{within} button')]"
    found = f"{buttons}.find(each => [each.textContent, each.ariaLabel].includes({text!r}) && each.offsetParent)"
    browser.wait_for(f"Boolean({found})", timeout)
    browser.evaluate(f"{found}.click()")


def go(browser: Browser, view: str) -> None:
    browser.evaluate(f"document.querySelector('nav a[href=\"#{view}\"]').click()")
    browser.wait_for(f"!document.getElementById('{view}-view').hidden")


def wait_for_list(browser: Browser, text: str) -> None:
    """Refresh the list of tasks until it has this text: on a busy machine, the node may reply too late."""
    refresh = "document.querySelector('#filters button').click()"
    asking = f"{text_of('found-note')}.startsWith('asking')"
    browser.wait_for(f"!{asking} && ({text_of('tasks-view')}.includes({text!r}) || {refresh})", 40.0)
