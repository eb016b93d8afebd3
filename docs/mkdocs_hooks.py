"""MkDocs hooks that build the website from pages that are written for GitHub.

The site has the layout of the repository, so that a relative link means the same in both. A link to a source file or a
directory leads to a generated page that shows it. MkDocs reports every other link that has no target.
"""

import os
import re
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files, InclusionLevel  # type: ignore[import-not-found]

ROOT = Path(__file__).resolve().parent.parent
CODE_BLOCK = re.compile(r"(^ *```.*?^ *```$)", re.MULTILINE | re.DOTALL)
LINK_PATH = re.compile(r"(?<=\]\()[^)#:\s]+(?=[)#])")
LANGUAGES = {".example": "toml", ".py": "python", ".rs": "rust", ".sh": "sh", ".toml": "toml"}


def on_files(files: Any, config: Any) -> Any:
    """Selects the pages and images of the repository, and the sources that the pages link to."""
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
    site_files = Files([file for file in files if file.src_dir != config.docs_dir])
    for path in [*pages, *ROOT.glob("docs/images/*.*"), ROOT / "docs/site.css"]:
        uri = path.relative_to(ROOT).as_posix()
        site_files.append(File(uri, str(ROOT), config.site_dir, config.use_directory_urls))

    sources: set[Path] = set()
    for page in pages:
        for link in LINK_PATH.findall(CODE_BLOCK.sub("", page.read_text())):
            target = (page.parent / link).resolve()
            if is_source(target):
                sources.update([target, *list_text_files(target)])
    for source in sorted(sources):
        uri = f"{source.relative_to(ROOT).as_posix()}.md"
        site_files.append(File.generated(config, uri, content=show_source(source), inclusion=InclusionLevel.NOT_IN_NAV))
    return site_files


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Translates GitHub's Markdown into that of MkDocs."""
    if page.file.generated_by:
        return markdown
    directory = (ROOT / page.file.src_uri).parent
    parts = CODE_BLOCK.split(markdown)
    parts[0::2] = [translate_prose(prose, directory) for prose in parts[0::2]]
    # MkDocs accepts a title after the language, but not the attributes for tests, as in `console varies`.
    parts[1::2] = [re.sub(r"\A( *```\w+)[ ,](?!title=).*", r"\1", block) for block in parts[1::2]]
    return "".join(parts)


def translate_prose(prose: str, directory: Path) -> str:
    prose = re.sub(r"(?m)^<!-- test: .*\n", "", prose)
    # MkDocs needs four spaces before a nested list item, and no backslash before a pipe in the code of a table.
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
