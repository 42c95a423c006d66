"""MkDocs hooks that add the pages beside the code to the site, so that links to them work.

Links are written for the repository. In the site, docs/ is the root and all other files are under source/.
"""

from __future__ import annotations

import posixpath
import re
from pathlib import Path
from typing import Any

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT = Path(__file__).resolve().parents[1]
SOURCE_PATTERNS = (
    "CONTRIBUTING.md",
    "SECURITY.md",
    "keepstep/**/README.md",
    "tests/**/README.md",
    "tests/promises.md",
    "benchmarks/**/*.md",
    "benchmarks/**/*.png",
)
LINK_TARGET = re.compile(r"(?<=\]\()[\w./-]+\.(?:md|png|svg)(?=[#)])")


def source_files() -> list[Path]:
    """Return the pages and pictures outside docs/ to which the manual may link."""
    return sorted(path for pattern in SOURCE_PATTERNS for path in ROOT.glob(pattern))


def site_path(path: Path) -> str:
    if path.is_relative_to(ROOT / "docs"):
        return path.relative_to(ROOT / "docs").as_posix()
    return f"source/{path.relative_to(ROOT).as_posix()}"


def on_files(files: Files, config: MkDocsConfig) -> Files:
    for path in source_files():
        uri = site_path(path)
        files.append(File.generated(config, uri, abs_src_path=str(path), inclusion=InclusionLevel.NOT_IN_NAV))
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Turn links between files of the repository into links between their places in the site."""
    folder = Path(str(page.file.abs_src_path)).parent
    site_folder = posixpath.dirname(page.file.src_uri) or "."

    def relocated(link: re.Match[str]) -> str:
        return posixpath.relpath(site_path((folder / link[0]).resolve()), site_folder)

    return LINK_TARGET.sub(relocated, markdown)
