"""MkDocs hooks that keep the pages in docs/ valid both as plain Markdown and as a site."""

import logging
import re
from pathlib import Path
from urllib.parse import unquote, urlsplit
from xml.etree.ElementTree import Element

import griffe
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


def on_page_content(html: str, page: Page, config: MkDocsConfig, **_: object) -> str:
    if page.file.src_uri != "reference/sdk.md":
        return html
    # mkdocstrings silently omits an exported name that it cannot resolve.
    client = Path(config.config_file_path).parent / "client"
    for name in griffe.load("kvorum", search_paths=[client], allow_inspection=False).exports:
        if f'id="kvorum.{name}"' not in html:
            log.warning("kvorum.%s is in __all__ but is missing from the SDK reference", name)
    return html.replace("<p>Example::</p>", "<p>Example:</p>")
