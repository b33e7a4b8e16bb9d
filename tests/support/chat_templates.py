"""Chat templates of many kinds, and a tokenizer for them in which a space belongs to the word after it."""

from __future__ import annotations

from typing import Any

SPECIAL = ["<pad>", "<unk>", "</s>", "<turn>", "<end>", "<last>", "<u>", "<a>"]
WORDS = (
    "system user assistant tool user: assistant: system: [ask] [/ask] final day 26 Jul 7 "
    "hm brief a q1 q2 q3 yes no call"
)


def _turns(body: str, prompt: str = "<turn>assistant\n", before: str = "") -> str:
    """Write each message ``m`` by an expression."""
    return (
        before + "{% for m in messages %}{{ " + body + " }}{% endfor %}"
        "{% if add_generation_prompt %}{{ '" + prompt + "' }}{% endif %}"
    )


_HEAD, _IS_LAST = "'<turn>' ~ m.role ~ '\n' ~ ", "m.role == 'assistant' and loop.last"
_PLAIN = _HEAD + "m.content ~ '<end>\n'"
_WITHOUT_REASONING = "m.content.split('</think>')[-1].strip() ~ '<end>\n'"

TEMPLATES = {
    "plain": _turns(_PLAIN),
    "marked": (
        "{% for m in messages %}{{ " + _HEAD + "'' }}{% if m.role == 'assistant' %}{% generation %}{{ m.content }}<end>"
        "{% endgeneration %}{% else %}{{ m.content }}<end>{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}{{ '<turn>assistant\n' }}{% endif %}"
    ),
    "marked with the role": (
        "{% for m in messages %}{% if m.role == 'assistant' %}{% generation %}<a>{{ m.content }}<end>"
        "{% endgeneration %}{% else %}<u>{{ m.content }}<end>{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}<a>{% endif %}"
    ),
    "empty reasoning": _turns(
        _HEAD + f"('<think>\n\n</think>\n\n' if {_IS_LAST} and '</think>' not in m.content else '') ~ "
        f"(m.content ~ '<end>\n' if loop.last else {_WITHOUT_REASONING})"
    ),
    "opened reasoning": _turns(_HEAD + _WITHOUT_REASONING, "<turn>assistant\n<think>\n"),
    "opened or closed reasoning": _turns(
        _HEAD + "('</think>' if m.role == 'assistant' else '') ~ " + _WITHOUT_REASONING, "<turn>assistant\n<think>"
    ),
    "reasoning closed in the prompt": _turns(_PLAIN, "<turn>assistant\n<think></think>"),
    "moving system message": (
        "{% for m in messages %}{% if m.role == 'user' %}[ask] {% if loop.last and messages[0].role == 'system' %}"
        "{{ messages[0].content }} {% endif %}{{ m.content }} [/ask]{% elif m.role == 'assistant' %}"
        " {{ m.content }}</s>{% endif %}{% endfor %}"
    ),
    "space after the prompt": _turns("m.role ~ ': ' ~ m.content ~ '</s>'", "assistant: "),
    "no special tokens": _turns("m.role ~ ': ' ~ m.content ~ '\n'", "assistant:"),
    "ended by the next turn": _turns("('<a>' if m.role == 'assistant' else '<u>') ~ m.content", "<a>"),
    "no prompt": _turns(_PLAIN, ""),
    "channels": _turns(
        "'<turn>' ~ m.role ~ (' final ' if m.role == 'assistant' else ' ') ~ m.content ~ "
        f"('<last>' if {_IS_LAST} else '<end>')",
        "<turn>assistant",
    ),
    "date": _turns(_PLAIN, before="day {{ strftime_now('%d %b %-m') if strftime_now is defined else 'a' }}<end>"),
}

WITH_TOOLS = _turns(
    _HEAD + "m.content ~ (m.tool_calls or []) | map(attribute='function.name') | join ~ '<end>\n'",
    before="{% for each in tools or [] %}{{ each.function.name }}<end>{% endfor %}",
)

_CHANNELS = (
    "{% for m in messages %}<turn>{{ m.role }}{% if m.role == 'user' %}<u>{{ m.content }}<end>{% else %}"
    "{% generation %}{% if m.thinking %} brief<a>{{ m.thinking }}<end><turn>assistant{% endif %} final<a>"
    "{{ m.content }}{{ '<last>' if loop.last else '<end>' }}{% endgeneration %}{% endif %}{% endfor %}"
    "{% if add_generation_prompt %}<turn>assistant{% endif %}"
)
_IN_A_BLOCK = {"role": "assistant", "content": "<think>\nhm</think>yes"}

WITH_REASONING = {
    "channel": (_CHANNELS, {"role": "assistant", "thinking": "hm", "content": "yes"}),
    "removed block": (TEMPLATES["empty reasoning"], _IN_A_BLOCK),
    "opened block": (TEMPLATES["opened reasoning"], _IN_A_BLOCK),
}
"""Templates, each with a message that has the reasoning ``hm`` and the answer ``yes``."""


def chat(*texts: str, system: str = "") -> list[dict[str, Any]]:
    """Return the messages of the user and the assistant in turn."""
    turns = [{"role": ("user", "assistant")[at % 2], "content": each} for at, each in enumerate(texts)]
    if system:
        turns.insert(0, {"role": "system", "content": system})
    return turns


def spaced_tokenizer(template: str) -> Any:
    """Return a tokenizer that keeps all spaces and line breaks."""
    from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    pieces = [
        *SPECIAL,
        "<think>",
        "</think>",
        " ",
        "\n",
        *(space + each for each in WORDS.split() for space in ("", " ")),
    ]
    words = Tokenizer(models.WordLevel({each: at for at, each in enumerate(pieces)}, unk_token="<unk>"))
    words.pre_tokenizer, words.decoder = pre_tokenizers.Split(Regex(r" ?\S+|\s"), "isolated"), decoders.Fuse()
    words.add_special_tokens(SPECIAL)
    words.add_tokens(["<think>", "</think>"])
    special = {"pad_token": "<pad>", "unk_token": "<unk>", "eos_token": "</s>"}
    return PreTrainedTokenizerFast(tokenizer_object=words, chat_template=template, **special)


def save_chat_model(folder: Any, template: str, **generation: Any) -> None:
    """Write a random model with this template, and with these settings for its generation."""
    import torch
    import transformers as hf

    words = spaced_tokenizer(template)
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = hf.LlamaConfig(vocab_size=len(words), bos_token_id=None, eos_token_id=2, initializer_range=0.1, **sizes)
    model = hf.LlamaForCausalLM(config)
    model.generation_config.update(**generation)
    model.save_pretrained(folder)
    words.save_pretrained(folder)
