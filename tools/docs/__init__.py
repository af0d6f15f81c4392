"""Extensions that the documentation site is built with. See mkdocs.yml."""
