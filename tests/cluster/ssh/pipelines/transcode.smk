# The steps of examples/transcode.toml, for Snakemake.
from pathlib import Path


def encoded_parts(_wildcards: object) -> list[str]:
    parts = Path(checkpoints.cut.get().output[0])
    return sorted(f"encoded/{part.stem}.mp4" for part in parts.glob("*.mov"))


rule join:
    input:
        parts=encoded_parts,
        source="source.mov",
    output:
        "transcoded.mp4",
    shell:
        r"""
        printf 'file %s\n' {input.parts} > list.txt
        ffmpeg -loglevel error -f concat -i list.txt -i {input.source} -map 0:v -map '1:a?' -c copy {output}
        rm list.txt
        """


rule encode:
    input:
        "parts/{part}.mov",
    output:
        "encoded/{part}.mp4",
    shell:
        "ffmpeg -loglevel error -i {input} -c:v libx264 -crf 23 -pix_fmt yuv420p -threads 1 {output}"


checkpoint cut:
    input:
        "source.mov",
    output:
        directory("parts"),
    shell:
        """
        mkdir {output}
        ffmpeg -loglevel error -i {input} -an -c copy -f segment -segment_time {config[part_seconds]} -reset_timestamps 1 {output}/%04d.mov
        """


rule source:
    output:
        "source.mov",
    shell:
        "ffmpeg -loglevel error -f lavfi -i testsrc=size=320x180:rate=10 -f lavfi -i sine -t 5 -c:v png -c:a aac {output}"
