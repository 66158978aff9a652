"""Tests of Go templates."""

from __future__ import annotations

import contextlib
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarm.docker.template import TemplateError, fields, render

VALUE = {
    "Name": "web",
    "Labels": {"tier": "front"},
    "Ports": [{"Port": 80}, {"Port": 443}],
    "Up": True,
    "Empty": [],
    "Nothing": None,
}


@pytest.mark.parametrize(
    ("template", "text"),
    [
        ("{{.Name}}", "web"),
        ("name={{ .Name }}!", "name=web!"),
        ("{{.Labels.tier}}", "front"),
        ("{{json .Labels}}", '{"tier":"front"}'),
        ("{{.Labels}}", "map[tier:front]"),
        ("{{range .Ports}}<{{.Port}}>{{end}}", "<80><443>"),
        ("{{range .Empty}}x{{else}}none{{end}}", "none"),
        ("{{if .Up}}yes{{else}}no{{end}}", "yes"),
        ("{{if .Empty}}yes{{else}}no{{end}}", "no"),
        ("{{with .Labels}}{{.tier}}{{end}}", "front"),
        ("{{len .Ports}}", "2"),
        ('{{index .Labels "tier"}}', "front"),
        ("{{index .Ports 1 | json}}", '{"Port":443}'),
        ("{{upper .Name}} {{.Name | title}} {{lower .Name}}", "WEB Web web"),
        ('{{join .Empty ", "}}', ""),
        ("{{.Up}} {{.Nothing}}", "true <no value>"),
        ("a {{- .Name -}} b", "awebb"),
        ("{{/* a comment */}}x", "x"),
        ("{{range $k, $v := .Labels}}{{$k}}={{$v}};{{end}}", "tier=front;"),
        ("{{range $i, $p := .Ports}}{{$i}}:{{$p.Port}} {{end}}", "0:80 1:443 "),
        ("{{range $p := .Ports}}{{$.Name}}{{$p.Port}}{{.Port}}{{end}}", "web8080web443443"),
        ("{{$n := .Name}}{{with .Labels}}{{$n}}-{{.tier}}{{end}}", "web-front"),
        ('{{if eq .Name "db" "web"}}one{{else}}other{{end}}', "one"),
        ('{{if eq .Name "db"}}a{{else if .Up}}b{{else}}c{{end}}!', "b!"),
        ('{{if and .Up (ne .Name "db")}}both{{end}}', "both"),
        ("{{if not .Empty}}none{{end}}{{if or .Empty .Up}}some{{end}}", "nonesome"),
        ("{{(index .Ports 0).Port}}", "80"),
        ('{{printf "%-5s|%3d|%q|%%" .Name 7 .Name}}', 'web  |  7|"web"|%'),
        ('{{index .Labels "absent"}}', ""),
        ('{{range split "a,b" ","}}<{{.}}>{{end}}', "<a><b>"),
        ("{{truncate .Name 2}}{{pad .Name 1 2}}.{{slice .Name 1}}", "we web  .eb"),
        ("{{if gt (len .Ports) 1}}many{{end}}", "many"),
        ("{{.Name | printf `%s!`}}", "web!"),
        ('{{"{{"}}a{{"}}"}}{{`}}`}}{{/* }} " */}}', "{{a}}}}"),
        ("a {{-3}} {{1.5}}", "a -3 1.5"),
        ('{{"\\x41\\101\\u00e9\\t"}}', "AAé\t"),
        ('{{$a := "x"}}{{if .Up}}{{$a = "y"}}{{end}}{{$a}}', "y"),
        ('{{$a := "x"}}{{if .Up}}{{$a := "y"}}{{end}}{{$a}}', "x"),
        ("{{if\n.Up}}a{{end}}{{if(.Up)}}b{{end}}", "ab"),
        ("{{with .Empty}}a{{else with .Name}}{{.}}{{end}}", "web"),
        (
            "{{range 5}}{{if eq . 1}}{{continue}}{{else if eq . 3}}{{break}}{{end}}{{.}}{{end}}",
            "02",
        ),
        ('{{define "p"}}<{{.Port}}>{{end}}{{range .Ports}}{{template "p" .}}{{end}}', "<80><443>"),
        ('{{block "n" .Name}}{{.}}!{{end}}', "web!"),
        ("{{and .Empty (index .Empty 0)}} {{or .Name .Nmae | upper}}", "[] WEB"),
        ('{{print 1 2 "a" 3}}', "1 2a3"),
        ('{{urlquery "a b/c"}} {{html "<\\"&"}} {{js "\'<"}}', "a+b%2Fc &lt;&#34;&amp; \\'\\u003C"),
    ],
)
def test_render(template: str, text: str) -> None:
    assert render(template, VALUE) == text


@pytest.mark.parametrize(
    ("template", "message"),
    [
        ("{{.Nmae}}", "no field 'Nmae'"),
        ("{{.Name", "without }}"),
        ("{{end}}", "unexpected {{end}}"),
        ("{{range .Ports}}", "has no {{end}}"),
        ("{{else}}", "unexpected {{else}}"),
        ("{{frobnicate .Name}}", "unknown function 'frobnicate'"),
        ("{{len .Up}}", "cannot evaluate"),
        ("{{Name}}", "is not a field"),
        ("{{}}", "missing value"),
        ("{{$x}}", "undefined variable"),
        ("{{range .Up}}{{end}}", "iterate"),
        ("{{(.Up}}", "without )"),
        ("{{.Up)}}", "unexpected ')'"),
        ("{{" + "(" * 9999 + ".Up" + ")" * 9999 + "}}", "too deeply"),
        ("{{if .Up}}" * 9999 + "{{end}}" * 9999, "too deeply"),
        ("{{.Name .Up}}", "is not a function"),
        ("{{2i}}", "not a valid number"),
        ('{{pad "a" 1000001 0}}', "at most 1000000 spaces"),
        ("{{$a, $b := .Up}}", "two variables"),
        ("{{$a = 1}}", "undefined variable"),
        ("{{range .Empty}}{{else}}{{break}}{{end}}", "outside of a {{range}}"),
        ('{{template "absent"}}', "is not defined"),
        ('{{define "a"}}{{template "a"}}{{end}}{{template "a"}}', "too deeply"),
        ('{{"\\q"}}', "not a valid string"),
    ],
)
def test_errors(template: str, message: str) -> None:
    with pytest.raises(TemplateError, match=re.escape(message)):
        render(template, VALUE)


def test_fields() -> None:
    assert fields("{{.ID}}\t{{upper .Name}}\t{{json .Labels.tier}}") == ["ID", "Name", "Labels"]


@given(st.text(alphabet='{}.|"abN -\t()$:=,`%', max_size=40))
def test_arbitrary_text_raises_only_template_errors(template: str) -> None:
    with contextlib.suppress(TemplateError):
        render(template, VALUE)
