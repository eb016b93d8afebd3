# The steps of examples/samples/samples.toml, for Snakemake.
import csv

with open("samples.csv") as sheet:
    ROWS: list[dict[str, str]] = list(csv.DictReader(sheet))
# The file of reads for each sample and each part of a filtered file's name.
READS: dict[tuple[str, str], str] = {(row["Sample ID"], row["Lane"]): row["Reads"] for row in ROWS}
READS |= {(row["Sample ID"], row["Lane"] + ".mates"): row["Mates"] for row in ROWS if row["Mates"]}


wildcard_constraints:
    sample="[a-z]+",


rule report:
    input:
        list(dict.fromkeys(f"merged/{sample}.txt" for sample, _ in READS)),
    output:
        "report.csv",
    shell:
        """
        echo sample,reads,mean_quality > {output}
        for file in {input}; do
            sample=$(basename "$file" .txt)
            awk -v sample="$sample" '{{ sum += $2 }} END {{ print sample "," NR "," (NR ? sum / NR : "") }}' "$file" >> {output}
        done
        """


rule merge:
    input:
        lambda wildcards: [f"filtered/{sample}.{lane}.txt" for sample, lane in READS if sample == wildcards.sample],
    output:
        "merged/{sample}.txt",
    shell:
        "sort {input} > {output}"


rule filter:
    input:
        lambda wildcards: READS[wildcards.sample, wildcards.lane],
    output:
        "filtered/{sample}.{lane}.txt",
    shell:
        "awk -v minimum={config[min_quality]} '$2 >= minimum' {input} > {output}"
