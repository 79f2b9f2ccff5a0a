module quorate/quoratetest

go 1.21
