"""A picture's colours and fonts. Avoids CSS variables, which some viewers do not support."""

_LIGHT = """
.paper{fill:#fff}.title,.flag{fill:#1c2330}.summary,.label{fill:#4b5565}.tick{fill:#707a8a}
.grid{stroke:#e4e8ee}.mark{stroke:#1c2330}.flag{stroke:#fff}
.reads{fill:#9cc3f5;stroke:#2f74d0}.errors{fill:#d93a3a}.median{stroke:#2f74d0}.p99{stroke:#c77700}
.UP{fill:#bfe5c8}.DRAINING{fill:#f6df9a}.DRAINED{fill:#dcd7cb}.DOWN{fill:#f2a5a0}.RECOVERING{fill:#a9dbe8}
.name{fill:#1c2330}
"""
_DARK = """
.paper{fill:#12161d}.title,.flag{fill:#eef2f8}.summary,.label{fill:#aab4c3}.tick{fill:#8591a3}
.grid{stroke:#262d38}.mark{stroke:#eef2f8}.flag{stroke:#12161d}
.reads{fill:#24476f;stroke:#6ea8f0}.errors{fill:#ff6b6b}.median{stroke:#6ea8f0}.p99{stroke:#f0a848}
.UP{fill:#245a36}.DRAINING{fill:#6b5413}.DRAINED{fill:#4b4a45}.DOWN{fill:#8a2b2b}.RECOVERING{fill:#1f5a68}
.name{fill:#eef2f8}
"""
STYLE = f"""
text{{font:12px system-ui,-apple-system,"Segoe UI",Roboto,"DejaVu Sans",sans-serif}}
.title{{font-size:18px;font-weight:600}}.summary{{font-size:13px}}.tick{{font-size:11px}}
.end{{text-anchor:end}}.mid{{text-anchor:middle}}
.flag{{paint-order:stroke;stroke-width:4px;stroke-linejoin:round}}
.mark{{stroke-width:1;stroke-dasharray:3 3;opacity:.7}}.grid{{stroke-width:1}}
.reads{{stroke-width:1}}.median,.p99{{fill:none;stroke-width:1.6;stroke-linejoin:round}}
.name{{font-size:11px;font-weight:600}}
{_LIGHT}@media (prefers-color-scheme:dark){{{_DARK}}}
"""
