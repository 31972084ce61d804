"""MkDocs hooks that keep the pages in docs/ valid both as plain Markdown and as a site."""

import logging
import re
from pathlib import Path
from urllib.parse import unquote, urlsplit
from xml.etree.ElementTree import Element

from markdown import Extension, Markdown
from markdown.treeprocessors import Treeprocessor
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.pages import Page

# A strict build fails on warnings of the loggers under "mkdocs".
log = logging.getLogger("mkdocs.hooks")


def github_anchor(heading: str, separator: str = "-") -> str:
    """Return the anchor that GitHub generates for `heading`."""
    return re.sub(r"[^\w\- ]", "", heading).strip().lower().replace(" ", separator)


class RepositoryLinks(Treeprocessor, Extension):
    """Verifies links to files outside docs/ and renders them as plain text."""

    docs: Path
    page: Path

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        # Run after inline links are parsed (priority 20) and before MkDocs validates them (0).
        md.treeprocessors.register(self, "repository_links", 10)

    def run(self, root: Element) -> None:
        for link in root.iter("a"):
            href = link.get("href", "")
            url = urlsplit(href)
            if url.scheme or url.netloc or not url.path:
                continue
            target = (self.page.parent / unquote(url.path)).resolve()
            if target.is_relative_to(self.docs):
                continue
            if not target.exists():
                log.warning("%s links to %s, which does not exist", self.page, href)
            link.tag = "span"
            link.attrib.clear()


links = RepositoryLinks()


def on_config(config: MkDocsConfig) -> None:
    links.docs = Path(config.docs_dir).resolve()
    config.markdown_extensions.append(links)
    config.mdx_configs.setdefault("toc", {})["slugify"] = github_anchor


def on_page_markdown(markdown: str, page: Page, **_: object) -> None:
    links.page = links.docs / page.file.src_uri
