"""The requests and responses of ``/v1/chat/completions``."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Any, ClassVar, Literal

import msgspec
from msgspec import Meta, field

from torchbft.inference.chat.grammar import reply_grammar
from torchbft.inference.chat.messages import ChatMessage, FunctionTool, Json, without_labels
from torchbft.inference.chat.reader import ReplyReader
from torchbft.inference.chat.syntax import ReplyRules
from torchbft.inference.jobs import MAX_REQUEST_TOKENS, Choice, Job
from torchbft.inference.models import LanguageModel, Served
from torchbft.inference.openai_api import ChunkWriter, Offering, TextRequest, TopCount, invalid
from torchbft.inference.user_code import call_user_code

MAX_TOOLS = 128
MARKER_TOKENS = 16
"""So many tokens at the end of a prompt are searched for the start of the reasoning."""

NewTokens = Annotated[int, Meta(ge=1)]
ToolMode = Literal["none", "auto", "required"]


class Tool(msgspec.Struct, forbid_unknown_fields=True):
    """An entry of ``tools``, or the value of ``tool_choice`` that names one."""

    function: FunctionTool
    type: Literal["function"] = "function"


class NamedSchema(msgspec.Struct, forbid_unknown_fields=True):
    """A JSON schema, which is enforced whatever ``strict`` says."""

    schema: Json
    name: str | None = None
    description: str | None = None
    strict: bool | None = None


class ResponseFormat(msgspec.Struct, forbid_unknown_fields=True):
    """The form of an answer."""

    type: Literal["text", "json_object", "json_schema"] = "text"
    json_schema: NamedSchema | None = None

    def __post_init__(self) -> None:
        if (self.type == "json_schema") != (self.json_schema is not None):
            raise ValueError("json_schema must be given exactly if the type is json_schema")

    @property
    def schema(self) -> Json | None:
        """The schema of the answer, unless it may be any text."""
        if self.json_schema:
            return self.json_schema.schema
        return {"type": "object"} if self.type == "json_object" else None


class ChatRequest(TextRequest, kw_only=True):
    """The body of ``/v1/chat/completions``."""

    messages: Annotated[list[ChatMessage], Meta(min_length=1)]
    max_tokens: NewTokens | None = None
    max_completion_tokens: NewTokens | None = None
    logprobs: bool = False
    top_logprobs: TopCount = 0
    response_format: ResponseFormat | None = None
    tools: Annotated[list[Tool], Meta(max_length=MAX_TOOLS)] = field(default_factory=list)
    tool_choice: ToolMode | Tool = "auto"
    parallel_tool_calls: bool = True
    reasoning_effort: str | None = None
    chat_template_kwargs: Json = field(default_factory=dict)
    id_prefix: ClassVar[str] = "chatcmpl"
    objects: ClassVar[tuple[str, str]] = ("chat.completion", "chat.completion.chunk")

    @classmethod
    def prepare(cls, fields: Json) -> None:
        """See ``ApiRequest.prepare``."""
        super().prepare(fields)
        if isinstance(messages := fields.get("messages"), list):
            fields["messages"] = [*map(without_labels, messages)]

    def fill(self, job: Job, served: Served) -> None:
        """See ``ApiRequest.fill``."""
        generator = served.generator
        if not isinstance(generator, LanguageModel) or not generator.tokenizer.chat_template:
            raise invalid("no_chat_template", "the model has no chat template; use /v1/completions")
        if len(limits := {self.max_tokens, self.max_completion_tokens} - {None}) > 1:
            message = "max_tokens and max_completion_tokens differ; pass only one"
            raise invalid("invalid_value", message, "max_tokens")
        rules, messages = self._rules(), [message.for_template() for message in self.messages]
        shown = [tool.function for tool in self.tools if self.tool_choice != "none"]
        options = self._template_options(generator)
        prompt = call_user_code(partial(generator.chat.encode, messages, shown, options, job.day))
        rest = max(1, min(MAX_REQUEST_TOKENS // self.n, generator.context) - len(prompt))
        top = self.top_logprobs if self.logprobs or self.top_logprobs else None
        self._add_choices(job, served, [prompt], next(iter(limits), 0) or rest, top, is_chat=True)
        call_user_code(partial(_follow_rules, job.choices, generator, rules))

    def _rules(self) -> ReplyRules:
        tools, choice = {x.function.name: x.function for x in self.tools}, self.tool_choice
        if len(tools) < len(self.tools):
            raise invalid("invalid_value", "two tools have the same name", "tools")
        if isinstance(choice, Tool):
            tools = {name: x for name, x in tools.items() if name == choice.function.name}
        if (must_call := choice not in ("none", "auto")) and not tools:
            raise invalid("invalid_value", "tool_choice needs a function that is in tools", "tools")
        return ReplyRules(
            self.response_format.schema if self.response_format else None,
            [] if choice == "none" else [*tools.values()],
            must_call,
            self.parallel_tool_calls and not isinstance(choice, Tool),
        )

    def _template_options(self, generator: LanguageModel) -> Json:
        effort, template = self.reasoning_effort, generator.chat
        if effort is None or (effort == "none" and not template.syntax.reasoning):
            return self.chat_template_kwargs
        if template.reads("reasoning_effort"):
            return {"reasoning_effort": effort} | self.chat_template_kwargs
        if effort == "none" and template.reads("enable_thinking"):
            return {"enable_thinking": False} | self.chat_template_kwargs
        message = "this model's chat template has no such reasoning_effort; omit it"
        raise invalid("unsupported_parameter", message, "reasoning_effort")

    def _content(self, job: Job, index: int) -> Json:
        choice, calls = job.choices[index], job.tool_calls(index)
        message = {"role": "assistant", "content": choice.text or (None if calls else "")}
        extra = {"reasoning_content": choice.reasoning, "tool_calls": calls}
        return {"message": message | {name: value for name, value in extra.items() if value}}

    def writer(self, job: Job, offering: Offering) -> ChunkWriter:
        """Return the writer of a streamed response."""
        return _ChatWriter(self, job, offering)


def _follow_rules(choices: list[Choice], generator: LanguageModel, rules: ReplyRules) -> None:
    """Give each choice its grammar and its reader, if it needs them."""
    template, begun = generator.chat, ""
    if reasoning := template.syntax.reasoning:
        end = generator.decode(choices[0].row.prompt[-MARKER_TOKENS:], special=True)
        begun = reasoning.opening * end.rstrip().endswith(reasoning.opening.rstrip())
    if not template.syntax.call.is_json and any(tool.strict for tool in rules.tools):
        message = "this model's tool calls are not JSON, so strict cannot be enforced; omit it"
        raise invalid("unsupported_parameter", message, "tools")

    def split(marker: str) -> list[str | int]:
        return generator.constraints.split(marker)  # only a grammar loads them

    grammar = reply_grammar(template.syntax, rules, split, is_reasoning=bool(begun))
    if grammar and (error := generator.constraints.grammar_error(grammar)):
        raise invalid("invalid_schema", f"cannot enforce the schema: {error}")
    parsing = template.response_template([tool.name for tool in rules.tools])
    for choice in choices:
        choice.row.grammar, choice.is_json = grammar, rules.schema is not None
        choice.reader = ReplyReader(template, parsing, rules, begun) if parsing else None


class _ChatWriter(ChunkWriter):
    def _content(self, index: int, text: str, reasoning: str, *, is_first: bool) -> Json:
        delta: dict[str, Any] = {"role": "assistant"} if is_first else {}
        delta["content"] = text
        return {"delta": delta | ({"reasoning_content": reasoning} if reasoning else {})}

    def first_events(self) -> list[Json]:
        """Begin several replies in order: the ``openai`` client numbers them as they arrive."""
        count = len(self._job.choices)
        return [self._chunk(index, "") for index in range(count)] if count > 1 else []

    def _closing_chunks(self, index: int) -> list[Json]:
        """Each call has a chunk of its own, once it is whole."""
        chunks = []
        for place, call in enumerate(self._job.tool_calls(index)):
            chunks.append(chunk := self._chunk(index, ""))
            chunk["choices"][0]["delta"]["tool_calls"] = [{"index": place} | call]
        return chunks + super()._closing_chunks(index)
