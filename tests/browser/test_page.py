"""Check in a browser that the HTML report is self-contained and readable at all widths and colour schemes."""

from __future__ import annotations

from pathlib import Path

import pytest

from keepstep.cli.main import run
from tests.browser.chromium import Chromium
from tests.unit.tools.test_report import run_with_a_kill

# Finds text whose contrast ratio is below 4.5, the minimum of WCAG 2 (1.4.3).
LOW_CONTRAST = """(() => {
  const colour = text => text.match(/[\\d.]+/g).map(Number);
  const light = ([r, g, b]) => [r, g, b].map(c => (c /= 255) <= 0.03928 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4)
    .reduce((sum, c, i) => sum + c * [0.2126, 0.7152, 0.0722][i], 0);
  const behind = element => {
    for (; element; element = element.parentElement) {
      const found = colour(getComputedStyle(element).backgroundColor);
      if (found.length < 4 || found[3] > 0) return found;
    }
    return [255, 255, 255];
  };
  const faint = [];
  for (const element of document.body.querySelectorAll('*')) {
    if (![...element.childNodes].some(node => node.nodeType === 3 && node.data.trim())) continue;
    const [a, b] = [light(colour(getComputedStyle(element).color)), light(behind(element))].sort((x, y) => y - x);
    if ((a + 0.05) / (b + 0.05) < 4.5) faint.push(element.outerHTML.slice(0, 100));
  }
  return faint;
})()"""
OVERLAPPING = """[...document.querySelectorAll('a.mark, .up span, .across')].flatMap((one, i, all) => all.slice(i + 1)
  .filter(other => { const [a, b] = [one, other].map(e => e.getBoundingClientRect());
    return a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom; })
  .map(other => `${one.textContent} and ${other.textContent}`))"""


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder: Path = tmp_path_factory.mktemp("run")
    run_with_a_kill(folder)
    assert run(["report", str(folder), "--html", str(folder / "run.html")]) == 0
    return (folder / "run.html").as_uri()


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("width", [360, 1200])
def test_report_is_self_contained_and_readable(
    chromium: Chromium, address: str, width: int, scheme: str
) -> None:
    chromium.emulate(width, 800, scheme, phone=width < 500)
    chromium.open(address)
    assert chromium.requested() == [address] and chromium.errors() == []
    assert chromium.evaluate("document.documentElement.scrollWidth") <= width, "the page scrolls horizontally"
    assert chromium.evaluate(LOW_CONTRAST) == [] and chromium.evaluate(OVERLAPPING) == []
    dark = chromium.evaluate("getComputedStyle(document.body).backgroundColor") != "rgb(255, 255, 255)"
    assert dark == (scheme == "dark")


def test_chart_marker_links_to_its_incident(chromium: Chromium, address: str) -> None:
    chromium.emulate(360, 800, "light", phone=True)
    chromium.open(address)
    drawn = chromium.evaluate(
        "[...document.querySelectorAll('.chart path')].map(p => p.getBoundingClientRect().height)"
    )
    assert len(drawn) == 4 and min(drawn) > 20, "expected loss, loss range, step time and goodput"
    chromium.evaluate("document.querySelector('a.mark').click()")
    assert "killed by SIGKILL" in chromium.evaluate("document.querySelector('article:target').innerText")
    assert (
        0 <= chromium.evaluate("document.querySelector('article:target').getBoundingClientRect().top") < 800
    )
