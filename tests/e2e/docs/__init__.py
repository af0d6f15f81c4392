"""Tests of the documentation: its examples, its advice under failures, and the built site."""
