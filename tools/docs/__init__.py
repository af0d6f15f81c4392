"""Extensions used to build the documentation site. See mkdocs.yml."""
