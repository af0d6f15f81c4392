"""Renders Mermaid diagrams during the build, because the theme would otherwise load Mermaid from another host."""

import merm
from pymdownx.superfences import SuperFencesException


def render(source: str, *_: object, **__: object) -> str:
    """Return the HTML for a ``mermaid`` code block."""
    try:
        return f'<div class="diagram">{merm.render_diagram(source)}</div>'
    except Exception as error:
        # SuperFences ignores all other exceptions and shows the source as text.
        raise SuperFencesException(f"invalid diagram: {error}\n{source}") from error
