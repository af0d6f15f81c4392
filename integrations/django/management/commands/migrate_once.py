"""Exposes ``manage.py migrate_once`` where Django looks for commands."""

from coord.integrations.django.migrate import Command as Command
