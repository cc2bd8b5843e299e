"""Read and write Eureka's documents in JSON and XML. No I/O.

A document is a tree of dictionaries, as in Eureka's JSON. In XML, the key ``@name`` is an attribute and ``$`` is the
text of the element.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NoReturn
lazy from xml.parsers import expat  # hardly any client sends XML

from discovery.api.schema import codec

_DEPTH_MAX: Final = 8  # an instance has four levels
_NOT_IN_NAME: Final = re.compile(r"^[^A-Za-z]|[^A-Za-z0-9.-]")
_ESCAPED_IN_NAME: Final = re.compile(r"__|_-|(?:_\.[0-9a-fA-F]{4})+")
_SHORT_ESCAPES: Final = {"_": "__", "$": "_-"}
_NOT_IN_TEXT: Final = re.compile("[&<>\x00-\x08\x0b-\x1f\ufffe\uffff]")
_REFERENCES: Final = {"&": "&amp;", "<": "&lt;", ">": "&gt;", "\r": "&#13;"}


def xml_name(key: str) -> str:
    """Return the element name for a metadata key, escaped as Eureka's XML library (XStream) does it."""
    return _NOT_IN_NAME.sub(lambda match: _SHORT_ESCAPES.get(match[0]) or _code_units(match[0]), key)


def _code_units(char: str) -> str:
    return "".join(f"_.{unit}" for unit in char.encode("utf-16-be").hex(" ", 2).split())


def _unescape(match: re.Match[str]) -> str:
    if match[0][1] != ".":
        return "_" if match[0] == "__" else "$"
    return bytes.fromhex(match[0].replace("_.", "")).decode("utf-16-be", "replace")


def _element(name: str, value: object) -> str:
    """Return an element. XML 1.0 cannot express most control characters, so they become U+FFFD."""
    if not isinstance(value, dict):
        text = _NOT_IN_TEXT.sub(lambda match: _REFERENCES.get(match[0], "\ufffd"), str(value))
        return f"<{name}>{text}</{name}>"
    attributes = "".join([f' {key[1:]}="{item}"' for key, item in value.items() if key[0] == "@"])
    children = "".join([_element(key, item) for key, item in value.items() if key[0] not in "@$"])
    return f"<{name}{attributes}>{value.get('$', children)}</{name}>"


def instance(document: Mapping[str, object], is_xml: bool) -> bytes:
    """Encode an instance as an item of a list. Its attributes and ``$`` must not hold a user's text."""
    return _element("instance", document).encode() if is_xml else codec.encode(document)


def application(name: str, instances: Iterable[bytes], is_xml: bool) -> bytes:
    """Encode an application as an item of a list."""
    if is_xml:
        return b"<application>%b%b</application>" % (_element("name", name).encode(), b"".join(instances))
    return b'{"name":%b,"instance":[%b]}' % (codec.encode(name), b",".join(instances))


def applications(version: int, counts: Mapping[str, int], items: Sequence[bytes], is_xml: bool) -> bytes:
    """Encode a list of applications. ``counts`` has the number of instances by status, for ``apps__hashcode``."""
    hashcode = "".join(f"{status}_{count}_" for status, count in sorted(counts.items()) if count).encode()
    if is_xml:
        head = b"<versions__delta>%d</versions__delta><apps__hashcode>%b</apps__hashcode>" % (version, hashcode)
        return b"".join([b"<applications>", head, *items, b"</applications>"])
    head = b'{"applications":{"versions__delta":"%d","apps__hashcode":"%b","application":[' % (version, hashcode)
    return b"".join([head, b",".join(items), b"]}}"])


def as_root(name: bytes, item: bytes, is_xml: bool) -> bytes:
    """Return an encoded instance or application as a whole document."""
    return item if is_xml else b'{"%b":%b}' % (name, item)


def parse(body: bytes, content_type: str) -> object:
    """Return the document in the body of a request. Raises InvalidInput."""
    return parse_xml(body) if "xml" in content_type else codec.decode_json(body)


def parse_xml(body: bytes) -> dict[str, Any]:
    """Parse a document. Without a DTD it can define no entities. Raises InvalidInput."""
    stack: list[tuple[dict[str, Any], list[str]]] = [({}, [])]

    def start(_name: str, attributes: dict[str, str]) -> None:
        if len(stack) > _DEPTH_MAX:
            codec.reject("body", f"must have at most {_DEPTH_MAX} levels of elements")
        stack.append(({f"@{key}": value for key, value in attributes.items()}, []))

    def end(name: str) -> None:
        fields, parts = stack.pop()
        text = "".join(parts)
        if fields and text.strip():
            fields["$"] = text.strip()
        stack[-1][0][_ESCAPED_IN_NAME.sub(_unescape, name)] = fields or text

    def refuse_dtd(*_: object) -> NoReturn:
        codec.reject("body", "must not have a document type declaration")

    parser = expat.ParserCreate()
    parser.StartElementHandler = start
    parser.EndElementHandler = end
    parser.CharacterDataHandler = lambda text: stack[-1][1].append(text)
    parser.StartDoctypeDeclHandler = refuse_dtd
    parser.buffer_text = True
    try:
        parser.Parse(body, True)
    except (expat.ExpatError, LookupError, ValueError) as error:  # the last two are about its encoding
        codec.reject("body", f"must be well-formed XML ({error})")
    return stack[0][0]
