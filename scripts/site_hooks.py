"""Hooks for MkDocs, which add the documents at the top of the repository to the site.

Links in the sources work between plain files.  On the site, those documents lie beside the pages of `docs`.
"""

import re
from pathlib import Path

from mkdocs.structure.files import File

ROOT = Path(__file__).parents[1]
TOP = ("CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")


def on_files(files, config):
    """Add the documents."""
    for name in TOP:
        files.append(File.generated(config, name, content=(ROOT / name).read_text().replace("](docs/", "](")))
    return files


def on_page_markdown(markdown, **_):
    """Shorten the links to them by one directory."""
    return re.sub(rf"\.\./({'|'.join(map(re.escape, TOP))})", r"\1", markdown)
