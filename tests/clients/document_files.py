"""Builds small PDF and DOCX files."""

import io
import zipfile


def stream(content, entries=""):
    return f"<< /Length {len(content)} {entries} >>\nstream\n{content}\nendstream"


def pdf(*pages, trailer=""):
    """Each page is a content stream. /F is a simple font with the ligature fi at code 1. The form /X shows Greek with a composite font."""
    simple = "<< /Subtype /Type1 /BaseFont /Helvetica /Encoding << /Differences [1 /fi] >> >>"
    composite = "<< /Subtype /Type0 /Encoding /Identity-H /ToUnicode 3 0 R /DescendantFonts [<< /DW 100 /W [1 [900]] >>] >>"
    resources = f"<< /Font << /F {simple} /G {composite} >> /XObject << /X 4 0 R >> >>"
    kids = " ".join(f"{5 + 2 * index} 0 R" for index in range(len(pages)))
    objects = [
        "<< /Type /Catalog /Pages 2 0 R >>",
        f"<< /Type /Pages /Count {len(pages)} /Kids [{kids}] /MediaBox [0 0 600 800] /Resources {resources} >>",
        stream("begincmap 1 beginbfrange <0001> <0003> <03b1> endbfrange endcmap"),
        stream("BT /G 10 Tf <0001> Tj 9 0 Td <00020003> Tj ET", "/Subtype /Form /BBox [0 0 99 99] /Matrix [0 1 -1 0 50 50]"),
    ]
    for content in pages:
        objects += [f"<< /Type /Page /Parent 2 0 R /Contents {len(objects) + 2} 0 R >>", stream(content)]
    body = "%PDF-1.7\n"
    table = f"xref\n0 {len(objects) + 1}\n0000000000 65535 f \n"
    for number, content in enumerate(objects, 1):
        table += f"{len(body):010} 00000 n \n"
        body += f"{number} 0 obj\n{content}\nendobj\n"
    return f"{body}{table}trailer\n<< /Size {len(objects) + 1} /Root 1 0 R {trailer} >>\nstartxref\n{len(body)}\n%%EOF\n".encode()


def docx(body):
    """The style `Kop1` is a heading, as in a Dutch installation of Word."""
    namespace = 'xmlns:w="http://schemas.openxmlformats.org/wordprocessingml/2006/main"'
    style = '<w:style w:styleId="Kop1"><w:name w:val="heading 1"/></w:style>'
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("word/document.xml", f"<w:document {namespace}><w:body>{body}</w:body></w:document>")
        archive.writestr("word/styles.xml", f"<w:styles {namespace}>{style}</w:styles>")
    return file.getvalue()


def paragraph(*runs, properties=""):
    return f"<w:p><w:pPr>{properties}</w:pPr>" + "".join(f"<w:r><w:t>{run}</w:t></w:r>" for run in runs) + "</w:p>"
