"""Writes the sources of the website, from pages that are written for GitHub.

Usage: python3 docs/site_sources.py DIRECTORY, and then build DIRECTORY/site.yml with Zensical.

The site has the layout of the repository, so that a relative link means the same in both. A link to a source file or a
directory leads to a generated page that shows it. Zensical reports every other link that has no target.
"""

import os
import re
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
CODE_BLOCK = re.compile(r"(^ *```.*?^ *```$)", re.MULTILINE | re.DOTALL)
LINK_PATH = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
LANGUAGES = {".example": "toml", ".py": "python", ".rs": "rust", ".sh": "sh", ".toml": "toml"}


def main(directory: Path) -> None:
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    config = (ROOT / "docs/site.yml").read_text()
    listed_pages = {ROOT / name for name in re.findall(r"\S+\.md$", config, re.MULTILINE)}
    if unlisted_pages := sorted(str(page) for page in pages if page not in listed_pages):
        sys.exit(f"error: missing from the navigation in docs/site.yml: {', '.join(unlisted_pages)}")

    contents = {page: translate_page(page).encode() for page in pages}
    contents |= {path: path.read_bytes() for path in [*ROOT.glob("docs/images/*.*"), ROOT / "docs/site.css"]}
    contents |= {Path(f"{source}.md"): show_source(source).encode() for source in find_linked_sources(pages)}
    shutil.rmtree(directory / "pages", ignore_errors=True)
    for path, content in contents.items():
        destination = directory / "pages" / path.relative_to(ROOT)
        destination.parent.mkdir(parents=True, exist_ok=True)
        destination.write_bytes(content)
    (directory / "site.yml").write_text(config)


def find_linked_sources(pages: list[Path]) -> set[Path]:
    sources: set[Path] = set()
    for page in pages:
        for link in LINK_PATH.findall(CODE_BLOCK.sub("", page.read_text())):
            target = (page.parent / link).resolve()
            if is_source(target):
                sources.update([target, *list_text_files(target)])
    return sources


def translate_page(page: Path) -> str:
    """Translates GitHub's Markdown into that of Zensical."""
    parts = CODE_BLOCK.split(page.read_text())
    parts[0::2] = [translate_prose(prose, page.parent) for prose in parts[0::2]]
    # Zensical accepts a title after the language, but not the attributes for tests, as in `console varies`.
    parts[1::2] = [re.sub(r"\A( *```\w+)[ ,](?!title=).*", r"\1", block) for block in parts[1::2]]
    return "".join(parts)


def translate_prose(prose: str, directory: Path) -> str:
    prose = re.sub(r"(?m)^<!-- test: .*\n", "", prose)
    # Zensical needs four spaces before a nested list item, and no backslash before a pipe in the code of a table.
    prose = re.sub(r"(?m)^ {2,3}- ", "    - ", prose)
    prose = re.sub(r"`[^`\n]*`", lambda code: code[0].replace("\\|", "|"), prose)
    return LINK_PATH.sub(lambda link: f"{link[0].rstrip('/')}.md" if is_source(directory / link[0]) else link[0], prose)


def is_source(path: Path) -> bool:
    return path.exists() and path.suffix not in (".md", ".png", ".svg", ".webp")


def list_text_files(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*") if path.suffix in LANGUAGES)


def show_source(source: Path) -> str:
    """Returns a page with the text of a file, or with links to the files of a directory."""
    if source.is_dir():
        names = [os.path.relpath(path, source.parent) for path in list_text_files(source)]
        body = "\n".join(f"- [{name}]({name}.md)" for name in names)
    else:
        body = f"`````{LANGUAGES.get(source.suffix, 'text')}\n{source.read_text()}\n`````"
    return f"---\nsearch:\n  exclude: true\n---\n# {source.relative_to(ROOT).as_posix()}\n\n{body}\n"


if __name__ == "__main__":
    main(Path(sys.argv[1]))
