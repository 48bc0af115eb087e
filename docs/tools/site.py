"""Hooks of MkDocs: they add the README, the generated references, and the files that pages link to.

Links in `docs/` are written for a checkout. Here, those that leave `docs/` get their place in the site.
"""

import inspect
import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

from docs.tools.commands import commands_page
from docs.tools.components import component_pages
from murmuration import options

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PLACES = {
    "README.md": "index.md",
    "CHANGELOG.md": "changelog.md",
    "CONTRIBUTING.md": "contributing.md",
    "benchmarks/README.md": "benchmarks.md",
}
LINK = re.compile(r'(\]\(| src="| srcset=")(?!https?:)([^)"\s#]+)')
LANGUAGES = {".py": "python", ".toml": "toml", ".yaml": "yaml", ".cff": "yaml"}
STYLE = ".md-grid { max-width: 80rem }"  # formulas and commands have up to 120 columns
NOT_SEARCHED = "---\nsearch:\n  exclude: true\n---\n"
PYTHON_API = {
    "Devices": ("murmuration.device.Device",),
    "Training scripts": (
        "murmuration.join",
        "peer.script.session.ScriptSession",
        "murmuration.callback",
        "murmuration.lightning_callback",
        "murmuration.flower",
    ),
    "Simulations": ("murmuration.simulate", "murmuration.results", "netsim.experiments.running.Runs"),
    "Errors": ("peer.errors.MurmurationError", "peer.errors.ConfigError"),
}


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Return the files of the site."""
    for file in files.documentation_pages():
        files.remove(file)
    components = {f"components/{kind.replace(' ', '-')}.md": page for kind, page in component_pages().items()}
    assert config.nav is not None
    config.nav.insert(-1, {"Components": [{"Overview": "reference/components.md"}, *components]})
    pages = {"wide.css": STYLE, "api.md": _api_page(), "commands.md": commands_page(), **components}
    waiting = [*DOCS.glob("*/*.md"), *(ROOT / name for name in PLACES)]
    while waiting:
        path = waiting.pop()
        place = _place_of(path)
        if not path.exists() or place in pages or place in files.src_uris:  # MkDocs reports a missing file
            continue
        if place.endswith(".md"):
            pages[place] = _with_site_links(path, waiting) if path.suffix == ".md" else _source_page(path)
        else:
            files.append(File.generated(config, place, abs_src_path=str(path)))
    for place, page in pages.items():
        files.append(File.generated(config, place, content=page))
    return files


def _api_page() -> str:
    """Return the page that mkdocstrings fills."""
    parts = ["# Python API", "[Python](training/python.md) is the introduction to the package `murmuration`."]
    for heading, names in PYTHON_API.items():
        parts += [f"## {heading}", *(f"::: {name}" for name in names)]
    parts.append("## Keywords of a device")
    for name in ("Device", "Create", "Join", "Invite", "Export"):
        source = inspect.getsource(getattr(options, f"{name}Options"))
        parts.append(f"```python\n{source}```")
    return "\n\n".join(parts)


def _place_of(path: Path) -> str:
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    name = str(path.relative_to(ROOT))
    return PLACES.get(name) or f"source/{name}{'.md' if path.suffix in LANGUAGES or path.is_dir() else ''}"


def _with_site_links(page: Path, targets: list[Path]) -> str:
    """Return a page with links that work in the site, and add the linked files to `targets`."""

    def moved(link: re.Match[str]) -> str:
        targets.append((page.parent / link[2]).resolve())
        return link[1] + os.path.relpath(_place_of(targets[-1]), Path(_place_of(page)).parent)

    text = LINK.sub(moved, page.read_text(encoding="utf-8"))
    return re.sub(r"(?m)^  (?=\|)", "    ", text)  # Python-Markdown needs this indent for a table in a list


def _source_page(path: Path) -> str:
    text = "\n".join(sorted(one.name for one in path.iterdir())) if path.is_dir() else path.read_text(encoding="utf-8")
    return f"{NOT_SEARCHED}# {path.relative_to(ROOT)}\n\n`````{LANGUAGES.get(path.suffix, 'text')}\n{text}\n`````\n"
