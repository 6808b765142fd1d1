"""Conversations: their prompts, and the syntax of reasoning, JSON and tool calls in a reply."""
