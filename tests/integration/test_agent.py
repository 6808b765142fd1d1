"""An agent framework calls a tool through four real ranks that serve SmolLM2."""

import openai
import pydantic
import pytest
from serving_ranks import SECONDS, servers

from hosts import blocks
from torchbft import verify_receipt

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.xdist_group("swarms")]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


class Capital(pydantic.BaseModel):
    city: str = pydantic.Field(max_length=20)


def test_an_agent_and_the_clients_helpers_work_with_a_pretrained_model(tmp_path):
    from pydantic_ai import Agent, ToolOutput
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    def report_capital(capital: Capital) -> str:
        """Report the capital that the user asks for."""
        return f"reported {capital.city}"

    question = "What is the capital of France?"
    options = {"temperature": 0, "extra_body": {"receipt": True}}
    with servers(tmp_path) as group:
        group.start("0", MODEL, "--redundancy", 3, "--timeout", 120)
        printed = group.printed("0")
        example = blocks("docs/guides/serving.md", "python")[0]
        exec(example.replace("http://127.0.0.1:8000/v1", printed["base_url"]), shown := {})
        assert "Paris" in shown["reply"].choices[0].message.parsed.city
        provider = OpenAIProvider(base_url=printed["base_url"], api_key="none")
        agent = Agent(
            OpenAIChatModel(MODEL, provider=provider), output_type=ToolOutput(report_capital)
        )
        assert agent.run_sync(question, model_settings=options).output.startswith("reported ")
        with openai.OpenAI(base_url=printed["base_url"], api_key="none", timeout=SECONDS) as client:
            parse = client.responses.with_raw_response.parse
            raw = parse(model=MODEL, input=question, text_format=Capital, **options)
    assert "Paris" in raw.parse().output_parsed.city
    verify_receipt(printed["run_file"], raw.http_request.content, raw.content)
