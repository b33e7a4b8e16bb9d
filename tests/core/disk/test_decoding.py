"""Every reader turns the bytes of a user's file into the same text."""

from types import SimpleNamespace

import pytest

from fedsim.configuration.yaml_files import read_settings
from fedsim.core.disk.decoding import as_utf8
from fedsim.core.errors import ConfigError
from fedsim.runs.trained.new_inputs import _lines

POLISH = "wiek;wynik\n" + "31;ciężki\n40;zdrowy\n" * 9
FRENCH = "née à Genève\nil est guéri\ntrès fatigué\n"


@pytest.mark.parametrize(
    ("text", "charset"),
    [(POLISH, "cp1250"), (FRENCH, "cp1252"), ("都市,診断\n東京,健康です\n", "cp932"), ("a\n~{ab~}\n", "ascii")],
)
def test_a_code_page_is_detected(text, charset):
    assert as_utf8(text.encode(charset)) == (text.encode(), charset.replace("ascii", "utf-8"))


@pytest.mark.parametrize(
    ("word", "charset"),
    [("durée", "cp1252"), ("Größe", "cp1252"), ("duração", "cp1252"), ("højde", "cp1252"), ("возраст", "cp1251")],
)
def test_digits_do_not_mislead_the_guess(word, charset):
    text = f"age;weight;{word}\r\n" + "".join(f"{20 + at};{50 + at * 0.7:.1f};{at % 2}\r\n" for at in range(60))
    assert as_utf8(text.encode(charset)) == (text.encode(), charset)


@pytest.mark.parametrize("charset", ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("text", ["age\tGröße\tStraße\n", "naïve\n°C\taño;Größe\n"])
def test_a_mark_decides_whatever_letters_follow(text, charset):
    assert as_utf8(f"\ufeff{text}".encode(charset))[0] == text.encode()


@pytest.mark.parametrize("charset", ["utf-16-be", "utf-16-le"])
@pytest.mark.parametrize("text", [POLISH, FRENCH], ids=["Polish", "French"])
def test_utf_16_without_its_mark_can_be_stated(text, charset):
    assert as_utf8(text.encode(charset), charset)[0] == text.encode()


@pytest.mark.parametrize("stated", [None, "cp1250"])
@pytest.mark.parametrize("charset", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_unicode_stays_unicode_beside_a_stated_code_page(charset, stated):
    assert as_utf8(POLISH.encode(charset), stated)[0] == POLISH.encode()


@pytest.mark.parametrize("charset", ["cp1252", "cp850", "mac_croatian"])
def test_a_stated_code_page_is_not_guessed(charset):
    assert as_utf8("é,1".encode(charset), charset) == ("é,1".encode(), charset)


@pytest.mark.parametrize("charset", ["cp1252", "utf-16", "utf-32"])
def test_yaml_and_lines_to_predict_are_decoded_like_tables(charset, tmp_path):
    (file := tmp_path / "new.txt").write_bytes(FRENCH.replace("\n", "\r").encode(charset))
    assert _lines(file, SimpleNamespace(inputs={})) == FRENCH.splitlines()
    file.write_bytes("group: née à Genève".encode(charset))
    assert read_settings(file) == {"group": "née à Genève"}


def test_a_yaml_file_without_text_is_rejected(tmp_path):
    (tmp_path / "a.yaml").write_bytes(b"\xff\0\0\0" * 9)
    with pytest.raises(ConfigError, match=r"a\.yaml: cannot be read as yaml: .*no text"):
        read_settings(tmp_path / "a.yaml")
